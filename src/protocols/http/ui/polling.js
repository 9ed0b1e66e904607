// An API resource that the UI fetches repeatedly, with throttling and cancellation.

// Upper bound for a press, because the browser may never report its end, e.g. after a context menu.
const PRESS_MS_MAX = 5_000;
// Upper bound for the backoff, because a response from a stalled node can take any time.
const BACKOFF_MS_MAX = 8_000;

/** Resolves when no pointer is pressed. */
let press = Promise.resolve();
let release = () => {};
addEventListener('pointerdown', () => {
  press = new Promise((done) => {
    release = done;
    setTimeout(done, PRESS_MS_MAX);
  });
}, true);
// The `click` event follows these in the same task, so resolve only after that task.
for (const kind of ['pointerup', 'pointercancel']) addEventListener(kind, () => setTimeout(release), true);

export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

export class PolledResource {
  /**
   * The latest response. It is kept if the node is unreachable, and cleared if access is denied.
   */
  value = null;
  /** The error of the latest fetch, or `null`. */
  problem = null;
  #run = null;

  /**
   * `read` receives an abort signal and the previous value. Fetches start at least `gapMs` apart,
   * and `onRead` is called after each.
   */
  constructor(read, gapMs, onRead) {
    Object.assign(this, { read, gapMs, onRead });
  }

  /** Schedules a fetch. Calls are coalesced, so that at most one fetch is in flight. */
  async refresh() {
    this.#run ??= { stop: new AbortController(), isWanted: false, isRunning: false };
    const run = this.#run;
    run.isWanted = true;
    if (run.isRunning) return;
    run.isRunning = true;
    while (run.isWanted && !run.stop.signal.aborted) {
      run.isWanted = false;
      const tookMs = await this.#once(run.stop.signal);
      // Back off in proportion to the response time. With a million locks an overview is slow, and
      // the node has other work to do.
      await sleep(Math.max(this.gapMs - tookMs, Math.min(2 * tookMs, BACKOFF_MS_MAX)));
    }
    run.isRunning = false;
  }

  /** Fetches immediately because the query has changed, and discards any response in flight. */
  restart() {
    this.#run?.stop.abort();
    this.#run = null;
    this.refresh();
  }

  /** Clears the latest response and fetches immediately. */
  reset() {
    [this.value, this.problem] = [null, null];
    this.restart();
  }

  /** Fetches once, and returns the response time, or 0 on failure. */
  async #once(signal) {
    const begin = performance.now();
    const { value, problem = null } = await this.read(signal, this.value).then((it) => ({ value: it }), (it) => ({ problem: it }));
    const tookMs = performance.now() - begin;
    // Wait for the press to finish. A redraw could move the pressed button and lose the click.
    await press;
    if (signal.aborted) return 0;
    this.problem = problem;
    if (!problem || problem.isDenied) this.value = value ?? null;
    this.onRead();
    return problem ? 0 : tookMs;
  }
}
