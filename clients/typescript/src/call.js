// One call of the program, which may send multiple requests: its deadline, and its decision that the
// cluster was replaced.
//
// A client must recover if an operator replaces the cluster, but must not move to another cluster
// while its own is merely down. A call therefore changes the cluster only if all of this holds:
//
//   - The call has lasted for the client's timeout, and none of its attempts is silent.
//   - The client's streak of rejections (streak.js) has lasted for about that timeout too.
//   - Every endpoint is part of the streak, with all addresses of a lookup during the last timeout. An
//     older address proves nothing, because it may have been reused.

"use strict";

const { performance } = require("./builtins.js");
const { isSilent, SILENCE } = require("./streak.js");

/** @typedef {import("./attempt.js").Attempt} Attempt */
/** @typedef {import("./connection.js").Connections} Connections */
/** @typedef {import("./settings.js").Endpoint} Endpoint */

class Call {
  #connections;
  #startedAt = performance.now();
  #timeout;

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
   * Changes the cluster if the conditions at the top of this file hold.
   * @param {Iterable<Attempt>} running The attempts of this call that have no result yet.
   */
  changeClusterIfReplaced(running) {
    const { binding, settings, streak } = this.#connections;
    const now = performance.now();
    const hasLasted = Math.min(now, this.ends) >= this.#startedAt + this.#timeout;
    if (!hasLasted || [...running].some(({ startsAt }) => isSilent(startsAt))) {
      return;
    }

    // The first rejection takes a round trip. Without this allowance, a single ordinary call would
    // always end just before its streak is old enough.
    const allowance = Math.min(SILENCE, this.#timeout / 4);
    if (now - streak.since < this.#timeout - allowance) {
      return;
    }

    if (settings.endpoints.every((endpoint) => this.#hasRejected(endpoint, now - this.#timeout))) {
      this.#endReason = binding.changeTo(streak.otherId);
    }
  }

  /**
   * @param {Endpoint} endpoint
   * @param {number} resolvedSince The time of the oldest lookup that counts.
   */
  #hasRejected(endpoint, resolvedSince) {
    const rejecting = this.#connections.streak.addresses.get(endpoint);
    if (rejecting === undefined) {
      return false;
    }
    const hosts = this.#connections.hostsOf([endpoint]);
    return hosts.every((host) => host.isCoveredBy(rejecting, resolvedSince));
  }
}

module.exports = { Call };
