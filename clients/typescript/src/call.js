// One logical request, from its first attempt to the result that the program gets.
//
//     acquireLoop             acquire.js       late grants, new request IDs
//       sendAcquire           waiting.js       one request ID
//         waitLocally         waiting.js       polls while the process has no wait connection
//         waitInCluster       waiting.js       a wait, with the retry rules of retry.js
//         or hedge            hedge.js         a request without a wait, with the same rules
//           Attempt           attempt.js       one node; sendAuthenticated handles a 401
//             the shared MultiplexedConnection (multiplex.js), or a dedicated one (connection.js)
//         confirmRejection    waiting.js       only if another copy may still be granted
//       cancelAcquire         acquisition.js   undoes the request of a caller that has given up
//
// Requests other than acquires start at `Nodes.send`, which calls `hedge`.
//
// A call may send many copies of its request. If one of them gets no definite response, the cluster
// may have applied it, and the program must not be told that nothing has happened. The attempts
// record each copy here, the layers in between pass their errors on unchanged, and `finalError`
// decides at the top whether the outcome is unknown.

"use strict";

const { performance } = require("./builtins.js");
const { AttemptError, Cause } = require("./cause.js");
const { isInconclusive, SettingsError, UnknownOutcome, Unreachable } = require("./errors.js");
const { exhaustionWithin } = require("./limits.js");

/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./requests.js").Request} Request */

/**
 * @typedef {"call" | "confirmation" | "renewal" | "release" | "redelivery"} Purpose A confirmation
 *   is the renewal of a grant that the program has not received yet. A redelivery is the retry of a
 *   release in the background.
 */
/**
 * @typedef {object} CallOptions
 * @property {Purpose} [purpose] Selects the concurrency limit.
 * @property {number} [hedgeDelay] The time after which the request also goes to the next node.
 * @property {boolean} [isBackground] Does not keep the process alive.
 * @property {AbortSignal | undefined} [givenUp] Ends the call with its reason, provided that no
 *   attempt may have been applied. A retry would then use up a tick or record a build number, which
 *   no release undoes. Otherwise, only a response tells a cleanup what to release.
 * @property {AbortSignal | undefined} [signal] Ends the call in any case.
 */

class Call {
  /** The number of copies that were sent, and that no response has shown to be without effect. */
  #unresolvedCopies = 0;
  #startedAt = performance.now();
  /** @type {number | undefined} The time on the lease clock at which the first copy was sent. */
  firstSentAt;

  /**
   * @param {Nodes} nodes
   * @param {Request} request
   * @param {number} ends The deadline, as a `performance.now()`.
   * @param {CallOptions} [options]
   */
  constructor(nodes, request, ends, options = {}) {
    this.nodes = nodes;
    this.request = request;
    this.ends = ends;
    this.purpose = options.purpose ?? "call";
    this.hedgeDelay = options.hedgeDelay;
    this.isBackground = options.isBackground ?? false;
    this.givenUp = options.givenUp;
    this.signal = options.signal;
  }

  /** The milliseconds until the deadline. */
  get left() {
    return Math.max(this.ends - performance.now(), 0);
  }

  /** Whether a copy of the request has changed the cluster's state, or may yet do so. */
  get mayBeApplied() {
    return this.#unresolvedCopies > 0 && this.request.method !== "GET";
  }

  /** Whether the caller has given up, and no attempt needs a cleanup. */
  get isGivenUp() {
    return this.givenUp?.aborted === true && !this.mayBeApplied;
  }

  recordSent() {
    this.#unresolvedCopies += 1;
  }

  /** Records the response to one copy. It says nothing about the other copies. */
  recordNotApplied() {
    this.#unresolvedCopies -= 1;
  }

  /**
   * Continues with a new request ID, after the cluster has rejected all copies of the previous one.
   * @param {Request} request
   */
  restart(request) {
    this.request = request;
    this.firstSentAt = undefined;
    this.#unresolvedCopies = 0;
  }

  /**
   * Returns the error for the program, if the call ends with this error.
   * @param {unknown} error
   */
  finalError(error) {
    const isUnanswered = error instanceof AttemptError;
    const isUnknown = this.mayBeApplied &&
      (isUnanswered || error instanceof Unreachable || error instanceof SettingsError ||
        isInconclusive(error));
    if (!isUnanswered && !isUnknown) {
      return error;
    }
    const { knownCluster, quorumHint } = this.nodes;
    const why = [quorumHint.text, error.message].filter(Boolean).join("; ");
    if (isUnknown) {
      return new UnknownOutcome(knownCluster.explain(
        `the request may or may not have been applied, because its response was lost (${why}); ` +
          "inspect the lock before you retry",
      ));
    }
    const exhaustion = exhaustionWithin(performance.now() - this.#startedAt);
    // If a node is starting, the endpoints are right, and its reason says what it waits for.
    const advice = error.cause === Cause.STARTING
      ? ""
      : "; check the endpoints, and that the nodes are running and have a quorum";
    return new Unreachable(knownCluster.explain(
      exhaustion === undefined
        ? `no node served the request in time (${why})${advice}`
        : `cannot connect to the cluster: ${exhaustion} (${why})`,
    ));
  }
}

module.exports = { Call };
