// Retries an acquire whose grant is already lost when it arrives.
//
// If responses take most of the TTL, nothing is left of a lease by the time that the client has it.
// A program that received such a lock would work unprotected, and its `abort` listeners would never
// run. The grant therefore counts as a failed attempt.

"use strict";

const { performance } = require("./builtins.js");
const { timeouts } = require("./attempt.js");
const { sleep } = require("./clock.js");
const { LateGrantError, LockHeld, UnknownOutcome, Unreachable } = require("./errors.js");

/**
 * Milliseconds between attempts. A fast cluster can also keep granting leases that have no time left,
 * for example near the maximum hold time of a joined lock.
 */
const RETRY_DELAY = 100;

/**
 * Repeats an acquire until its grant is held, or the deadline of the call has passed.
 * @template T
 * @param {import("./clusterid.js").KnownCluster} cluster
 * @param {import("./requests.js").AcquireSpec} spec
 * @param {import("./call.js").Call} call Lasts for the wait plus the client's timeout.
 * @param {AbortSignal | undefined} signal
 * @param {(wait: number) => Promise<T | undefined>} attempt Acquires with a new request ID and the
 *   rest of the wait. Returns `undefined` if the grant is lost.
 * @returns {Promise<T>}
 */
async function untilHeld(cluster, spec, call, signal, attempt) {
  const waitEnds = performance.now() + spec.wait;
  let hasDiscarded = false;
  for (let wait = spec.wait;; wait = spec.wait && Math.max(waitEnds - performance.now(), 1)) {
    signal?.throwIfAborted();
    const held = await attempt(wait).catch((error) => {
      // The discarded grant can block the retry, through its minimum hold time or its lock-delay. A
      // program would conclude from `LockHeld` that another host does the work.
      const isBlocked = error instanceof LockHeld && error.type !== "frozen";
      // The retry had only the time that the discarded grants have left, so they are the cause.
      // The error for another cluster must name that cluster.
      const isCutOff = (error instanceof Unreachable || error instanceof UnknownOutcome) &&
        call.left === 0 && !cluster.foreignResponse;
      if (hasDiscarded && (isBlocked || isCutOff)) {
        throw new LateGrantError(spec.names, "check for slow responses", { cause: error });
      }
      throw cluster.explainAbort(error, signal);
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
    // An attempt that the deadline interrupts could leave a lease that nobody releases.
    if (call.left <= RETRY_DELAY + timeouts.lastAttempt) {
      throw new LateGrantError(spec.names, "check for slow responses");
    }
    await sleep(RETRY_DELAY, { signal });
  }
}

module.exports = { untilHeld };
