// One call of the program, which may send multiple requests: its deadline, and its evidence that the
// cluster was replaced.
//
// A client must recover if an operator replaces the cluster, but must not move to another cluster
// while its own is merely down. A call therefore changes the cluster only after a streak of rejections:
//
//   - For the client's timeout, the same other cluster has rejected every attempt. Any other result
//     restarts the streak, and an attempt that stays without a response prevents the change.
//   - Every endpoint has rejected the call, at the addresses of a lookup during the streak. A kept
//     address proves nothing, because it may have been reused.

"use strict";

const { performance } = require("./builtins.js");
const { HEDGE_DELAY } = require("./renewal.js");

/** @typedef {import("./attempt.js").Attempt} Attempt */
/** @typedef {import("./connection.js").Connections} Connections */
/** @typedef {import("./settings.js").Endpoint} Endpoint */

/**
 * @typedef {object} Streak Consecutive rejections by one other cluster.
 * @property {string | undefined} otherId
 * @property {number} since The `performance.now()` of the first rejection.
 * @property {Map<Endpoint, Set<string>>} addresses The addresses that have rejected the call.
 */

class Call {
  #connections;
  #startedAt = performance.now();
  #timeout;

  /** @type {Streak | undefined} */
  #streak;
  /** Whether the call has had a result that is not part of the streak. */
  #hasRestarted = false;
  #endReason = "";

  /**
   * @param {Connections} connections
   * @param {number} timeout The client's timeout.
   * @param {number} span The milliseconds that the call may take.
   */
  constructor(connections, timeout, span) {
    this.#connections = connections;
    this.#timeout = timeout;
    /** The deadline, as a `performance.now()`. */
    this.ends = this.#startedAt + span;
  }

  /** The milliseconds until the deadline. */
  get left() {
    return Math.max(this.ends - performance.now(), 0);
  }

  /** Why the call must fail, if this or another call has found that the cluster was replaced. */
  get endReason() {
    return this.#connections.binding.endReason || this.#endReason;
  }

  /**
   * Records the result of an attempt.
   * @param {Attempt} attempt
   */
  record({ endpoint, address, hasResponse, wrongCluster }) {
    // An attempt can send a second copy of its request, after another response to the first.
    if (wrongCluster === undefined || hasResponse) {
      this.#restart();
    }
    if (wrongCluster === undefined) {
      return;
    }

    const { otherId } = wrongCluster;
    if (this.#streak !== undefined && this.#streak.otherId !== otherId) {
      this.#restart();
    }
    this.#streak ??= { otherId, since: performance.now(), addresses: new Map() };
    const { addresses } = this.#streak;
    addresses.set(endpoint, (addresses.get(endpoint) ?? new Set()).add(address));
  }

  /**
   * Records an attempt that the call has stopped before it had a result.
   * @param {Attempt} attempt
   */
  recordAbandoned(attempt) {
    if (preventsChange(attempt)) {
      this.#restart();
    }
  }

  /**
   * Records that the call has sent nothing for a while. That proves as little as a silent attempt.
   * @param {number} since
   */
  recordPause(since) {
    if (isSilence(since)) {
      this.#restart();
    }
  }

  /**
   * Changes the cluster if the streak has lasted for the client's timeout.
   * @param {Iterable<Attempt>} running The attempts that have no result yet.
   */
  changeClusterIfReplaced(running) {
    const streak = this.#streak;
    if (streak === undefined || [...running].some(preventsChange)) {
      return;
    }

    // The first rejection takes a round trip, so the streak of an ordinary call is always a little
    // shorter than the timeout. It suffices if the call has had no other result until its deadline.
    const now = performance.now();
    const isWholeCall = now >= this.ends && !this.#hasRestarted;
    const since = isWholeCall ? this.#startedAt : streak.since;
    if (Math.min(now, this.ends) < since + this.#timeout) {
      return;
    }

    const { endpoints } = this.#connections.settings;
    if (endpoints.every((endpoint) => this.#hasRejected(endpoint, streak))) {
      this.#endReason = this.#connections.binding.changeTo(streak.otherId);
    }
  }

  #restart() {
    this.#streak = undefined;
    this.#hasRestarted = true;
  }

  /**
   * @param {Endpoint} endpoint
   * @param {Streak} streak
   */
  #hasRejected(endpoint, { addresses, since }) {
    const rejecting = addresses.get(endpoint);
    if (rejecting === undefined) {
      return false;
    }
    const hosts = this.#connections.hostsOf([endpoint]);
    return hosts.every((host) => host.isCoveredBy(rejecting, since));
  }
}

/**
 * Returns whether an unfinished attempt may have reached the client's own cluster.
 * @param {Attempt} attempt
 */
function preventsChange({ hasResponse, startsAt }) {
  return hasResponse || isSilence(startsAt);
}

/**
 * Returns whether more time has passed than any renewal waits for one node.
 * @param {number} since
 */
function isSilence(since) {
  return performance.now() - since >= HEDGE_DELAY.max;
}

module.exports = { Call };
