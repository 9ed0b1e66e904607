// Acquires and releases locks.
//
// After a disconnect, the cluster retains a waiter for a grace period. A caller that gives up
// therefore leaves the queue explicitly, by releasing the lease id from its `queued` event.

import { sleep } from "./clock.js";
import { LockHeld, OarlockError, Refused, UnknownOutcome, WaitTimeout } from "./errors.js";
import { LEGACY_WAIT_MAX, legacyAcquire, needsFallback } from "./legacy.js";
import { isInconclusive } from "./nodes.js";
import { HeldLeases, leasesOf } from "./renewal.js";
import { withRequestId } from "./requests.js";
import { throwIfTickTaken } from "./ticks.js";
import { warn } from "./warn.js";

/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./nodes.js").Result} Result */
/** @typedef {import("./requests.js").Request} Request */
/** @typedef {import("./requests.js").AcquireSpec} AcquireSpec */

/**
 * How long the cluster retains a disconnected waiter. It must exceed the time to detect a hung node
 * (`timeouts.streamIdle`) and to reach another one.
 */
const GRACE = 20_000;
/** The longest wait that one request can specify, in milliseconds: ten years. */
const REQUEST_WAIT_MAX = 3_660 * 86_400_000;
/** How long an aborted acquire waits for its cleanup. */
const CLEANUP_MAX = 3_000;
/**
 * Timeout for the release of a lost lock. The lease may still exist in the cluster, and releasing
 * it frees the lock sooner.
 */
const LOST_RELEASE_MAX = 1_000;
/** Error codes with which a retry reports that its queue entry or its grant no longer exists. */
const LEASE_ENDED = ["lease-gone", "lease-unknown"];

/** One acquire request, which the caller may abort at any time. */
class Acquisition {
  #isKnown;
  #known = () => {};
  #nodes;
  #timeout;
  #spec;

  /**
   * The lease ids from the `queued` events, by lock name.
   * @type {Map<string, string>}
   */
  #places = new Map();
  #stop = new AbortController();

  /**
   * @param {Nodes} nodes
   * @param {AcquireSpec} spec
   * @param {number} wait
   * @param {number} timeout
   * @param {(event: any) => void} listener
   */
  constructor(nodes, spec, wait, timeout, listener) {
    this.#nodes = nodes;
    this.#spec = spec;
    this.#timeout = timeout;
    /**
     * Resolves once cleanup can proceed: all lease ids are known, or the request has finished.
     * @type {Promise<void>}
     */
    this.#isKnown = new Promise((resolve) => {
      this.#known = () => resolve(undefined);
    });
    this.granted = this.#take(wait, listener);
    /** Whether the request has finished without a grant. */
    this.hasFailed = false;
    this.granted.then(this.#known, () => {
      this.hasFailed = true;
      this.#known();
    });
  }

  /** Leaves the queues, and releases the locks if they were granted in the meantime. */
  async undo() {
    await Promise.race([this.#isKnown, sleep(this.#timeout, { ref: false })]);
    this.#stop.abort();
    const ids = new Set(this.#places.values());
    // An aborted wait rejects. Its lease ids are already in `ids`.
    const holding = await this.granted.catch(() => undefined);
    holding?.leases.forEach((lease) => ids.add(lease.id));
    await releaseLeases(this.#nodes, ids, this.#timeout);
  }

  /**
   * @param {number} wait
   * @param {(event: any) => void} listener
   */
  async #take(wait, listener) {
    const reply = await this.#sendWithFallback(wait, listener);
    const holding = new HeldLeases(this.#nodes, leasesOf(reply), this.#spec);
    try {
      await holding.confirm();
    } catch (error) {
      await cleanUp(releaseLeases(this.#nodes, holding.leases.map(({ id }) => id), this.#timeout));
      throw error;
    }
    return holding;
  }

  /**
   * Sends the request, and then its older form if the cluster does not support it.
   * @param {number} wait
   * @param {(event: any) => void} listener
   */
  async #sendWithFallback(wait, listener) {
    const send = (/** @type {Request} */ request, /** @type {boolean} */ isLegacy) => {
      const sending = wait > 0
        ? this.#queue(request, wait, listener)
        : tryAcquire(this.#nodes, request, this.#timeout);
      return sending.catch((error) => {
        if (this.#spec.tick !== undefined) {
          throwIfTickTaken(error, isLegacy);
        }
        throw error;
      });
    };
    const plain = withRequestId(this.#spec);
    const request = wait > 0 ? withWait(plain, wait) : plain;
    try {
      return await send(request, false);
    } catch (error) {
      if (!needsFallback(request, error)) {
        throw error;
      }
    }
    const older = await legacyAcquire(this.#nodes, this.#spec, request, this.#timeout);
    this.#stop.signal.throwIfAborted();
    return await send(older, true);
  }

  /**
   * @param {Request} request
   * @param {number} wait
   * @param {(event: any) => void} listener
   */
  #queue(request, wait, listener) {
    const note = (/** @type {any} */ event) => {
      if (event.lease_id) {
        this.#places.set(event.lock, event.lease_id);
      }
      if (this.#places.size === this.#spec.locks.length) {
        this.#known();
      }
      listener(event);
    };
    const limit = wait + this.#timeout;
    return this.#nodes.follow(request, limit, note, this.#stop.signal);
  }
}

/**
 * Sends an acquire that does not wait.
 *
 * The cluster does not record an immediate rejection for deduplication. If the request was hedged,
 * a delayed copy could therefore acquire the lock after this call has reported a failure. To make
 * the rejection final, the request is sent once more with a wait of 1 ms. The cluster records that
 * outcome and returns it for all copies.
 * @param {Nodes} nodes
 * @param {Request} request
 * @param {number} timeout
 * @returns {Promise<Result>}
 */
export async function tryAcquire(nodes, request, timeout) {
  const tally = { sends: 0 };
  try {
    return await nodes.send(request, timeout, { tally });
  } catch (error) {
    if (!(error instanceof LockHeld) || tally.sends < 2) {
      throw error;
    }
    const again = { ...request, body: { ...request.body, wait_ms: 1 } };
    return await nodes.send(again, timeout).catch((failure) => {
      throw failure instanceof Refused && !isInconclusive(failure) ? error : new UnknownOutcome(
        `the lock was held, and a node that is silent may still take it: ${failure.message}`,
      );
    });
  }
}

/**
 * Returns a copy of an acquire that waits for up to `wait` milliseconds.
 * @param {Request} request
 * @param {number} wait
 */
export function withWait(request, wait) {
  const body = { ...request.body, wait_ms: Math.max(Math.round(wait), 1), grace_ms: GRACE };
  return { ...request, body, hasFallback: request.hasFallback || wait > LEGACY_WAIT_MAX };
}

/**
 * Returns whether the request lost its queue entry for a reason other than a release.
 * @param {unknown} error
 * @returns {error is Refused}
 */
export function mayRequeue(error) {
  const isLost = error instanceof Refused && LEASE_ENDED.includes(error.type);
  return isLost && error.problem.how !== "released";
}

/**
 * Converts a `queued` event to a `Place`.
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
 * Acquires the locks, waiting for up to `spec.wait` milliseconds.
 * @param {Nodes} nodes
 * @param {AcquireSpec} spec
 * @param {number} timeout
 * @param {AbortSignal | undefined} signal
 * @param {(event: any) => unknown} onQueued
 */
export async function acquire(nodes, spec, timeout, signal, onQueued) {
  signal?.throwIfAborted();
  const ends = performance.now() + (spec.wait || timeout);
  for (let wait = spec.wait;; wait = spec.wait && Math.max(ends - performance.now(), 1)) {
    try {
      const requestWait = Math.min(wait, REQUEST_WAIT_MAX);
      return await acquireOnce(nodes, spec, requestWait, timeout, signal, onQueued);
    } catch (error) {
      // Below feature level 7, a longer wait ends after an hour.
      if (error instanceof WaitTimeout && wait > LEGACY_WAIT_MAX && performance.now() < ends) {
        continue;
      }
      if (!mayRequeue(error)) {
        throw error;
      }
      if (performance.now() >= ends) {
        throw new WaitTimeout(
          `${spec.names}: the place in the queue was lost; try again`,
          error.problem,
        );
      }
      warn(`${spec.names}: the place in the queue was lost; asking anew`);
    }
  }
}

/**
 * Sends one request, and undoes it if the signal is aborted or `onQueued` throws.
 * @param {Nodes} nodes
 * @param {AcquireSpec} spec
 * @param {number} wait
 * @param {number} timeout
 * @param {AbortSignal | undefined} signal
 * @param {(event: any) => unknown} onQueued May return a promise.
 */
async function acquireOnce(nodes, spec, wait, timeout, signal, onQueued) {
  /** @type {(reason: unknown) => void} */
  let giveUp = () => {};
  const givenUp = new Promise((_, reject) => {
    giveUp = reject;
  });
  const stop = () => giveUp(signal?.reason);
  const acquisition = new Acquisition(nodes, spec, wait, timeout, (event) => {
    new Promise((resolve) => resolve(onQueued(event))).catch(giveUp);
  });
  signal?.addEventListener("abort", stop, { once: true });
  try {
    await Promise.race([acquisition.granted, givenUp]);
    signal?.throwIfAborted();
    const holding = await acquisition.granted;
    holding.keepAlive();
    return holding;
  } catch (error) {
    // After an unknown outcome, the request may still be queued.
    if (!acquisition.hasFailed || error instanceof UnknownOutcome) {
      await cleanUp(acquisition.undo());
    }
    throw error;
  } finally {
    signal?.removeEventListener("abort", stop);
  }
}

/**
 * Releases the locks. Throws `LockLost` if they had already been lost.
 *
 * If no node responds, the locks stay held until their TTL expires. That is only a warning, because
 * the work under the locks has completed.
 * @param {HeldLeases} holding
 * @param {number} timeout
 */
export async function release(holding, timeout) {
  const ids = holding.leases.map((lease) => lease.id);
  const left = holding.remaining();
  if (!holding.release()) {
    await cleanUp(releaseLeases(holding.nodes, ids, LOST_RELEASE_MAX));
    throw holding.signal.reason;
  }
  try {
    await releaseLeases(holding.nodes, ids, Math.min(timeout, Math.max(left, LOST_RELEASE_MAX)));
  } catch (error) {
    if (error instanceof Refused && LEASE_ENDED.includes(error.type)) {
      throw holding.lose(error.message);
    }
    if (!(error instanceof OarlockError)) {
      throw error;
    }
    warn(`${holding.names}: not released, and held until the TTL ends: ${error.message}`);
  }
}

/**
 * Releases leases. For a lease that is still queued, this cancels the wait.
 * @param {Nodes} nodes
 * @param {Iterable<string>} ids
 * @param {number} limit
 */
async function releaseLeases(nodes, ids, limit) {
  const calls = Array.from(ids, (id) => {
    return nodes.send({ method: "DELETE", path: `/v1/leases/${id}`, expects: "released" }, limit);
  });
  const ended = await Promise.allSettled(calls);
  const failed = ended.find((call) => call.status === "rejected");
  if (failed !== undefined) {
    throw /** @type {PromiseRejectedResult} */ (failed).reason;
  }
}

/**
 * Waits briefly for a cleanup, which continues in the background if it takes longer.
 * @param {Promise<void>} work
 */
async function cleanUp(work) {
  const done = new AbortController();
  const finished = work.catch((error) => {
    // A rejection means that the lease had already ended.
    if (!(error instanceof Refused)) {
      warn(`a lock may stay closed until its TTL ends: ${error.message}`);
    }
  }).finally(() => done.abort());
  await Promise.race([finished, sleep(CLEANUP_MAX, { signal: done.signal })]);
}
