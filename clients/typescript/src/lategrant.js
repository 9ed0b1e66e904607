// Retries an acquire whose grant is already lost when it arrives.
//
// If responses take most of the TTL, nothing is left of a lease by the time that the client has it.
// A program that received such a lock would work unprotected, and its `abort` listeners would never
// run. The grant therefore counts as a failed attempt.

"use strict";

const { performance } = require("./builtins.js");
const { sleep } = require("./clock.js");
const { LateGrantError, LockHeld } = require("./errors.js");

/**
 * Milliseconds between attempts. A fast cluster can also keep granting leases that have no time left,
 * for example near the maximum hold time of a joined lock.
 */
const RETRY_DELAY = 100;

/**
 * Repeats an acquire until its grant is held, or the wait plus the timeout has passed.
 * @template T
 * @param {import("./requests.js").AcquireSpec} spec
 * @param {number} timeout
 * @param {AbortSignal | undefined} signal
 * @param {(wait: number) => Promise<T | undefined>} attempt Acquires with a new request ID and the
 *   rest of the wait. Returns `undefined` if the grant is lost.
 * @returns {Promise<T>}
 */
async function untilHeld(spec, timeout, signal, attempt) {
  const waitEnds = performance.now() + spec.wait;
  let hasDiscarded = false;
  for (let wait = spec.wait;; wait = spec.wait && Math.max(waitEnds - performance.now(), 1)) {
    signal?.throwIfAborted();
    const held = await attempt(wait).catch((error) => {
      // The discarded grant can block the retry, through its minimum hold time or its lock-delay. A
      // program would conclude from `LockHeld` that another host does the work.
      if (hasDiscarded && error instanceof LockHeld && error.type !== "frozen") {
        throw new LateGrantError(spec.names, "check for slow responses", { cause: error });
      }
      throw error;
    });
    if (held !== undefined) {
      return held;
    }
    hasDiscarded = true;
    // The cluster would report the tick of `once` as taken, and the call would return `false`
    // although no host runs the job.
    if (spec.tick !== undefined) {
      throw new LateGrantError(spec.names, "run this tick with lock()");
    }
    if (performance.now() >= waitEnds + timeout) {
      throw new LateGrantError(spec.names, "check for slow responses");
    }
    await sleep(RETRY_DELAY, { signal });
  }
}

module.exports = { untilHeld };
