// The evidence that the cluster was replaced: consecutive rejections by one other cluster.
//
// All calls of a client share one streak. The calls of a busy client spend most of their time in its
// queues, so none of them is rejected for a whole timeout, and time in a queue proves nothing.
//
// The streak starts with a rejection, and ends with any other result of any attempt: an accepted
// response, a failed connection, a third cluster, or silence. An attempt that the client stops before
// it is silent has no result.

"use strict";

const { performance } = require("./builtins.js");
const { HEDGE_DELAY } = require("./renewal.js");

/** @typedef {import("./settings.js").Endpoint} Endpoint */

/** An attempt is silent after this many milliseconds, the longest that a renewal waits for a node. */
const SILENCE = HEDGE_DELAY.max;

class RejectionStreak {
  /** @type {Map<Endpoint, Set<string>>} The addresses that have rejected the client. */
  addresses = new Map();
  /** @type {string | undefined} */
  otherId;
  /** The `performance.now()` of the first rejection, or `Infinity` if there is no streak. */
  since = Infinity;

  /**
   * @param {Endpoint} endpoint
   * @param {string} address
   * @param {string | undefined} otherId
   */
  recordRejection(endpoint, address, otherId) {
    if (otherId !== this.otherId) {
      this.end();
    }
    this.otherId = otherId;
    this.since = Math.min(this.since, performance.now());
    this.addresses.set(endpoint, (this.addresses.get(endpoint) ?? new Set()).add(address));
  }

  /**
   * Records an attempt that has timed out or was canceled.
   * @param {number} startedAt
   */
  recordStopped(startedAt) {
    if (isSilent(startedAt)) {
      this.end();
    }
  }

  end() {
    if (this.since !== Infinity) {
      this.since = Infinity;
      this.addresses.clear();
    }
  }
}

/**
 * Returns whether an unfinished attempt has lasted so long that it may have reached a hung node of the
 * client's own cluster.
 * @param {number} startedAt
 */
function isSilent(startedAt) {
  return performance.now() - startedAt >= SILENCE;
}

module.exports = { isSilent, RejectionStreak, SILENCE };
