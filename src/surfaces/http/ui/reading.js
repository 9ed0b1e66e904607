// One thing that the page reads from the node again and again.

// The browser may keep the end of a press to itself, as after a context menu.
const PRESS_MS_MAX = 5_000;

/** Ends when nothing on the page is pressed. */
let press = Promise.resolve();
let release = () => {};
addEventListener('pointerdown', () => {
  press = new Promise((done) => {
    release = done;
    setTimeout(done, PRESS_MS_MAX);
  });
}, true);
// The click comes after these, in the same task.
for (const kind of ['pointerup', 'pointercancel']) addEventListener(kind, () => setTimeout(release), true);

export const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

export class Reading {
  /** The last answer. It outlasts a node that does not answer, and ends with the right to it. */
  value = null;
  /** Why the last read failed. */
  problem = null;
  #run = null;

  /** `read` gets an abort signal and the last answer. Reads begin at least `gapMs` apart, and `onRead` follows each. */
  constructor(read, gapMs, onRead) {
    Object.assign(this, { read, gapMs, onRead });
  }

  /** Reads soon, and never twice at once. */
  async again() {
    this.#run ??= { stop: new AbortController(), isWanted: false, isRunning: false };
    const run = this.#run;
    run.isWanted = true;
    if (run.isRunning) return;
    run.isRunning = true;
    while (run.isWanted && !run.stop.signal.aborted) {
      run.isWanted = false;
      const tookMs = await this.#once(run.stop.signal);
      // A node with a million locks needs a while for each overview, and has other work too.
      await sleep(Math.max(this.gapMs - tookMs, 2 * tookMs));
    }
    run.isRunning = false;
  }

  /** Reads at once, because the question has changed. An answer that is on its way does not count. */
  anew() {
    this.#run?.stop.abort();
    this.#run = null;
    this.again();
  }

  /** Drops the last answer, and reads at once. */
  afresh() {
    [this.value, this.problem] = [null, null];
    this.anew();
  }

  /** Returns how long the node took. */
  async #once(signal) {
    const begin = performance.now();
    const { value, problem = null } = await this.read(signal, this.value).then((it) => ({ value: it }), (it) => ({ problem: it }));
    const tookMs = performance.now() - begin;
    // The answer could move a button that is pressed, and the click would be lost.
    await press;
    if (signal.aborted) return 0;
    this.problem = problem;
    if (!problem || problem.isDenied) this.value = value ?? null;
    this.onRead();
    return problem ? 0 : tookMs;
  }
}
