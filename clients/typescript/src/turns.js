// Limits the connections that individual renewals open.
//
// During a failover, the renewals of all locks are late together. If each opened a connection, and
// another at each retry, the handshakes would overload this process or the nodes, and make the
// renewals later still. A fixed, small number of concurrent renewals would prevent that, but would not
// suffice for many locks at a long round trip. An attempt therefore needs one of two kinds of turn:
//
//     a slot         The renewal may open connections at its steady pace, and keeps the slot.
//     a connection   Another renewal has just succeeded on it. It is good for one attempt.
//
// While no node responds, only the renewals with a slot open connections. Each success then adds a
// connection for the others, until there are enough.
//
// A late renewal leaves its endpoint, and its retry takes no connection there. A node that slows down
// still renews locks with a long TTL in time, while a lock with a short TTL would expire. A client
// with a single endpoint has no other node to try. While renewals succeed there, a late renewal closes
// no connections, and its retry waits for a working connection instead of starting a handshake.

"use strict";

const { performance } = require("./builtins.js");
const { limits } = require("./limits.js");

/** @typedef {import("./settings.js").Endpoint} Endpoint */

/**
 * The number of slots. A process with 20 % of a core finishes that many TLS handshakes well within
 * the hedging delay.
 */
const CONNECTING_RENEWALS_MAX = 16;

/** The right of one renewal to start its next attempt. */
class RenewalTurn {
  hasSlot = false;
  /** @type {Endpoint | undefined} Has an idle connection for the next attempt, if one was offered. */
  endpoint;
  /** @type {Endpoint | undefined} The endpoint of the last late attempt. */
  lateEndpoint;
  /** Whether its request has been neither granted nor withdrawn. */
  isWaiting = false;

  /** @param {number} pace The hedging delay of the renewal. */
  constructor(pace) {
    this.pace = pace;
    /**
     * Each power of two of the pace has its own slots. A hung node blocks a slot for one pace, which
     * a lock with a much shorter TTL would not survive.
     */
    this.paceClass = Math.floor(Math.log2(pace));
  }
}

/** The turns of the renewals of one client. */
class RenewalTurns {
  /** @type {Map<number, number>} By class of pace. */
  #usedSlots = new Map();
  /** @type {Endpoint[]} The endpoint of each idle connection that a renewal has left. */
  #connections = [];
  /** The `performance.now()` of the last successful renewal. */
  #renewedAt = -Infinity;
  /** @type {Map<RenewalTurn, () => void>} */
  #waiting = new Map();
  #hasSingleEndpoint;

  /** @param {readonly Endpoint[]} endpoints */
  constructor(endpoints) {
    this.#hasSingleEndpoint = endpoints.length === 1;
  }

  /**
   * Resolves when the renewal gets a connection or a new slot.
   * @param {RenewalTurn} turn
   * @returns {Promise<void>}
   */
  request(turn) {
    turn.endpoint = undefined;
    return new Promise((resolve) => {
      if (this.#tryGrant(turn)) {
        resolve();
      } else {
        turn.isWaiting = true;
        this.#waiting.set(turn, resolve);
      }
    });
  }

  /**
   * Cancels a request, unless it was granted.
   * @param {RenewalTurn} turn
   */
  withdraw(turn) {
    turn.isWaiting = false;
    this.#waiting.delete(turn);
  }

  /**
   * Frees the slot of a renewal that has ended.
   * @param {RenewalTurn} turn
   */
  end(turn) {
    this.withdraw(turn);
    if (turn.hasSlot) {
      this.#usedSlots.set(turn.paceClass, (this.#usedSlots.get(turn.paceClass) ?? 0) - 1);
      this.#grantNext();
    }
  }

  /**
   * Offers the connection of a successful renewal to the next one.
   * @param {Endpoint} endpoint
   */
  addConnection(endpoint) {
    this.#renewedAt = performance.now();
    if (this.#connections.length < limits.calls) {
      this.#connections.push(endpoint);
      this.#grantNext();
    }
  }

  /**
   * Returns whether the client has a single endpoint, and a renewal has succeeded there within the
   * last pace.
   * @param {number} pace
   */
  isOnlyEndpointWorking(pace) {
    return this.#hasSingleEndpoint && performance.now() - this.#renewedAt < pace;
  }

  /** Withdraws the offers after a failure, which closes idle connections. */
  forgetConnections() {
    this.#connections = [];
  }

  #grantNext() {
    for (const [turn, resolve] of this.#waiting) {
      if (this.#tryGrant(turn)) {
        this.withdraw(turn);
        return resolve();
      }
    }
  }

  /** @param {RenewalTurn} turn */
  #tryGrant(turn) {
    const offer = this.#connections.findIndex((endpoint) => {
      return this.#hasSingleEndpoint || endpoint !== turn.lateEndpoint;
    });
    if (offer >= 0) {
      [turn.endpoint] = this.#connections.splice(offer, 1);
      return true;
    }
    const used = this.#usedSlots.get(turn.paceClass) ?? 0;
    if (turn.hasSlot || used >= CONNECTING_RENEWALS_MAX) {
      return false;
    }
    this.#usedSlots.set(turn.paceClass, used + 1);
    turn.hasSlot = true;
    return true;
  }
}

module.exports = { CONNECTING_RENEWALS_MAX, RenewalTurn, RenewalTurns };
