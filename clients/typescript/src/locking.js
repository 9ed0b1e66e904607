// Taking and giving back locks.
//
// A caller that gives up leaves the queue by the lease id that comes with each place: a closed
// connection alone would keep the place for a while.

import { sleep } from "./clock.js";
import { LockHeld, OarlockError, Refused, UnknownOutcome, WaitTimeout } from "./errors.js";
import { Holding, leasesOf } from "./holding.js";
import { isOfOneCopy } from "./nodes.js";
import { identified } from "./requests.js";
import { warn } from "./warn.js";

/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./nodes.js").Result} Result */
/** @typedef {import("./requests.js").Request} Request */
/** @typedef {import("./requests.js").Wish} Wish */

/**
 * How long the cluster keeps the place of a waiter that it does not hear: longer than a silent node
 * stays unnoticed, and than it takes to reach another.
 */
const GRACE = 20_000;
/** Longest wait of one request, in milliseconds. A longer one is asked for again. */
export const WAIT_ONCE_MOST = 3_600_000;
/** For how long a call that was given up waits until nothing of it is left behind. */
const CLEANUP_MOST = 3_000;
/**
 * How long a lost lock may take to be given back. It may live, though its holder must not trust it.
 */
const LOST_RELEASE_MOST = 1_000;
/** Answers to a repeated request that say that its first place, or its grant, is gone. */
const PLACE_LOST = ["lease-gone", "lease-unknown"];

/** One request for locks, which its caller may give up at any time. */
class Asking {
  #isKnown;
  #known = () => {};
  #nodes;
  #timeout;
  #wish;

  /**
   * Lease ids by the names of the locks, as far as a node told them.
   * @type {Map<string, string>}
   */
  #places = new Map();
  #stop = new AbortController();

  /**
   * @param {Nodes} nodes
   * @param {Wish} wish
   * @param {number} wait
   * @param {number} timeout
   * @param {(event: any) => void} hear
   */
  constructor(nodes, wish, wait, timeout, hear) {
    this.#nodes = nodes;
    this.#wish = wish;
    this.#timeout = timeout;
    /**
     * Settles when there is something to give back, or nothing any more.
     * @type {Promise<void>}
     */
    this.#isKnown = new Promise((resolve) => {
      this.#known = () => resolve(undefined);
    });
    this.granted = this.#take(wait, hear);
    /** Whether it ended without a grant, and left nothing behind. */
    this.hasFailed = false;
    this.granted.then(this.#known, () => {
      this.hasFailed = true;
      this.#known();
    });
  }

  /** Leaves nothing behind: neither a place in a queue nor a lock that was granted meanwhile. */
  async undo() {
    await Promise.race([this.#isKnown, sleep(this.#timeout, { ref: false })]);
    this.#stop.abort();
    const ids = new Set(this.#places.values());
    // The end of a wait that was stopped is an error, and its places are known.
    const holding = await this.granted.catch(() => undefined);
    holding?.leases.forEach((lease) => ids.add(lease.id));
    await giveBack(this.#nodes, ids, this.#timeout);
  }

  /**
   * @param {number} wait
   * @param {(event: any) => void} hear
   */
  async #take(wait, hear) {
    const request = identified(this.#wish);
    const answer = wait > 0
      ? await this.#queue(request, wait, hear)
      : await askOnce(this.#nodes, request, this.#timeout);
    const holding = new Holding(this.#nodes, leasesOf(answer), this.#wish);
    try {
      await holding.confirm();
    } catch (error) {
      await cleanUp(giveBack(this.#nodes, holding.leases.map(({ id }) => id), this.#timeout));
      throw error;
    }
    return holding;
  }

  /**
   * @param {Request} request
   * @param {number} wait
   * @param {(event: any) => void} hear
   */
  #queue(request, wait, hear) {
    const note = (/** @type {any} */ event) => {
      if (event.lease_id) {
        this.#places.set(event.lock, event.lease_id);
      }
      if (this.#places.size === this.#wish.locks.length) {
        this.#known();
      }
      hear(event);
    };
    const limit = wait + this.#timeout;
    return this.#nodes.follow(withWait(request, wait), limit, note, this.#stop.signal);
  }
}

/**
 * Asks without a wait. Makes a refusal final whose copies may still be on their way: a slow node
 * could send one to the leader when the lock is free again, for a client that has given up. The
 * cluster remembers the id of a request that waited, however briefly, and answers all copies
 * alike.
 * @param {Nodes} nodes
 * @param {Request} request
 * @param {number} timeout
 * @returns {Promise<Result>}
 */
export async function askOnce(nodes, request, timeout) {
  const tally = { sends: 0 };
  try {
    return await nodes.ask(request, timeout, { tally });
  } catch (error) {
    if (!(error instanceof LockHeld) || tally.sends < 2) {
      throw error;
    }
    const again = { ...request, body: { ...request.body, wait_ms: 1 } };
    return await nodes.ask(again, timeout).catch((failure) => {
      throw failure instanceof Refused && !isOfOneCopy(failure) ? error : new UnknownOutcome(
        `the lock was held, and a node that is silent may still take it: ${failure.message}`,
      );
    });
  }
}

/**
 * Returns a request for locks that stands in their queues for so many milliseconds.
 * @param {Request} request
 * @param {number} wait
 */
export function withWait(request, wait) {
  const body = { ...request.body, wait_ms: Math.max(Math.round(wait), 1), grace_ms: GRACE };
  return { ...request, body };
}

/**
 * Returns whether a request lost its place in the queue, and the program did not give it up.
 * @param {unknown} error
 * @returns {error is Refused}
 */
export function mayAskAnew(error) {
  const isLost = error instanceof Refused && PLACE_LOST.includes(error.type);
  return isLost && error.problem.how !== "released";
}

/**
 * Returns the place that an event of the cluster reports.
 * @param {any} event
 * @returns {import("./index.js").Place}
 */
export function placeOf(event) {
  return {
    lock: event.lock,
    position: event.position,
    estimate: typeof event.estimate_ms === "number" ? event.estimate_ms / 1000 : null,
    reason: event.why?.text ?? "",
  };
}

/**
 * Takes the locks, or waits for them as long as the wish says.
 * @param {Nodes} nodes
 * @param {Wish} wish
 * @param {number} timeout
 * @param {AbortSignal | undefined} signal
 * @param {(event: any) => unknown} onQueued
 */
export async function acquire(nodes, wish, timeout, signal, onQueued) {
  signal?.throwIfAborted();
  const ends = performance.now() + (wish.wait || timeout);
  for (let wait = wish.wait;; wait = wish.wait && Math.max(ends - performance.now(), 1)) {
    try {
      const once = Math.min(wait, WAIT_ONCE_MOST);
      return await patiently(nodes, wish, once, timeout, signal, onQueued);
    } catch (error) {
      if (error instanceof WaitTimeout && wait > WAIT_ONCE_MOST) {
        continue;
      }
      if (!mayAskAnew(error)) {
        throw error;
      }
      if (performance.now() >= ends) {
        throw new WaitTimeout(
          `${wish.names}: the place in the queue was lost; try again`,
          error.problem,
        );
      }
      warn(`${wish.names}: the place in the queue was lost; asking anew`);
    }
  }
}

/**
 * Sends one request, and takes it back if the program gives it up or its function throws.
 * @param {Nodes} nodes
 * @param {Wish} wish
 * @param {number} wait
 * @param {number} timeout
 * @param {AbortSignal | undefined} signal
 * @param {(event: any) => unknown} onQueued May return a promise.
 */
async function patiently(nodes, wish, wait, timeout, signal, onQueued) {
  /** @type {(reason: unknown) => void} */
  let giveUp = () => {};
  const givenUp = new Promise((_, reject) => {
    giveUp = reject;
  });
  const stop = () => giveUp(signal?.reason);
  const asking = new Asking(nodes, wish, wait, timeout, (event) => {
    new Promise((resolve) => resolve(onQueued(event))).catch(giveUp);
  });
  signal?.addEventListener("abort", stop, { once: true });
  try {
    await Promise.race([asking.granted, givenUp]);
    signal?.throwIfAborted();
    const holding = await asking.granted;
    holding.keep();
    return holding;
  } catch (error) {
    // Without a known outcome the request may still stand in the queues.
    if (!asking.hasFailed || error instanceof UnknownOutcome) {
      await cleanUp(asking.undo());
    }
    throw error;
  } finally {
    signal?.removeEventListener("abort", stop);
  }
}

/**
 * Gives the locks back, or says that they were lost before.
 *
 * Without an answer they stay closed until their TTL ends: that is a warning, and no error, because
 * the work under the locks is done.
 * @param {Holding} holding
 * @param {number} timeout
 */
export async function release(holding, timeout) {
  const ids = holding.leases.map((lease) => lease.id);
  const left = holding.remaining();
  if (!holding.release()) {
    await cleanUp(giveBack(holding.nodes, ids, LOST_RELEASE_MOST));
    throw holding.signal.reason;
  }
  try {
    await giveBack(holding.nodes, ids, Math.min(timeout, Math.max(left, LOST_RELEASE_MOST)));
  } catch (error) {
    if (error instanceof Refused && PLACE_LOST.includes(error.type)) {
      throw holding.lose(error.message);
    }
    if (!(error instanceof OarlockError)) {
      throw error;
    }
    warn(`${holding.names}: not released, and held until the TTL ends: ${error.message}`);
  }
}

/**
 * Releases leases that are held, and leaves the queues of those that wait.
 * @param {Nodes} nodes
 * @param {Iterable<string>} ids
 * @param {number} limit
 */
async function giveBack(nodes, ids, limit) {
  const calls = Array.from(ids, (id) => {
    return nodes.ask({ method: "DELETE", path: `/v1/leases/${id}`, expects: "released" }, limit);
  });
  const ended = await Promise.allSettled(calls);
  const failed = ended.find((call) => call.status === "rejected");
  if (failed !== undefined) {
    throw /** @type {PromiseRejectedResult} */ (failed).reason;
  }
}

/**
 * Waits a moment for work that leaves nothing behind. It goes on if it takes longer.
 * @param {Promise<void>} work
 */
async function cleanUp(work) {
  const done = new AbortController();
  const finished = work.catch((error) => {
    // After a refusal there is nothing that could end.
    if (!(error instanceof Refused)) {
      warn(`a lock may stay closed until its TTL ends: ${error.message}`);
    }
  }).finally(() => done.abort());
  await Promise.race([finished, sleep(CLEANUP_MOST, { signal: done.signal })]);
}
