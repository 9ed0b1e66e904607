// A named holder, whose locks outlive this process.
//
// These locks are not renewed in the background, and an aborted acquire is not undone. An acquire
// returns the existing lease if the holder already has the lock, so undoing it could release a lock
// that another job relies on. For the same reason, a grant that arrives too late is not released. The
// next attempt restarts its TTL, or acquires the lock again if it has expired.

"use strict";

const { performance } = require("./builtins.js");
const { Call } = require("./call.js");
const { clock } = require("./clock.js");
const { untilHeld } = require("./lategrant.js");
const { mayRequeue, placeOf, REQUEST_WAIT_MAX, withWait } = require("./locking.js");
const { leasesOf } = require("./renewal.js");
const { holderRelease, holderRenewal, singleLockSpec, withRequestId } = require("./requests.js");
const { tryAcquire, waitForGrant } = require("./waiting.js");

/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./requests.js").AcquireSpec} AcquireSpec */

class NamedHolder {
  #nodes;
  #timeout;
  #identity;

  /**
   * @param {Nodes} nodes
   * @param {number} timeout
   * @param {import("./identity.js").Identity & { as: string }} identity
   */
  constructor(nodes, timeout, identity) {
    this.#nodes = nodes;
    this.#timeout = timeout;
    this.#identity = { ...identity, isPersistent: true };
  }

  get name() {
    return this.#identity.as;
  }

  /**
   * @param {string} lock
   * @param {import("./index.js").HolderLockOptions} options
   * @returns {Promise<import("./index.js").Grant>}
   */
  async acquire(lock, options) {
    const spec = singleLockSpec(lock, options, this.#identity);
    const { signal } = options;
    const nodes = this.#nodes;
    const call = new Call(spec.wait + this.#timeout);
    return await untilHeld(nodes.knownCluster, spec, call, signal, async (wait) => {
      try {
        const reply = wait > 0
          ? await this.#wait(call, { ...spec, wait }, options)
          : await tryAcquire(nodes, withRequestId(spec), this.#timeout, { call, givenUp: signal });
        const isLost = leasesOf(reply).some(({ until }) => until <= clock.now());
        return isLost ? undefined : { lock: reply.data.lock, token: reply.data.token };
      } catch (error) {
        // A duplicate of the request found that its lease had ended before a response arrived.
        if (mayRequeue(error)) {
          return undefined;
        }
        throw error;
      }
    });
  }

  /**
   * @param {{ lock?: string | undefined, ttl?: number | string | undefined }} [options]
   * @returns {Promise<import("./index.js").HolderState>}
   */
  async renew(options = {}) {
    const request = holderRenewal(this.name, options);
    return (await this.#nodes.send(request, this.#timeout, { purpose: "renewal" })).data;
  }

  /** @param {string} [lock] */
  async release(lock) {
    const request = holderRelease(this.name, lock);
    const { data } = await this.#nodes.send(request, this.#timeout, { purpose: "release" });
    /** @type {import("./index.js").Grant[]} */
    const ended = data.released;
    return [...new Set(ended.filter((one) => !one.freeze).map((one) => one.lock))].sort();
  }

  /**
   * Waits in the queue, and queues again if the request loses its position.
   * @param {Call} call
   * @param {AcquireSpec} spec
   * @param {import("./index.js").HolderLockOptions} options
   */
  async #wait(call, spec, { signal, onWait }) {
    const ends = performance.now() + spec.wait;
    const stop = new AbortController();
    const giveUp = () => stop.abort(signal?.reason);
    const listener = (/** @type {any} */ event) => {
      new Promise((resolve) => resolve(onWait?.(placeOf(event)))).catch((it) => stop.abort(it));
    };
    signal?.addEventListener("abort", giveUp, { once: true });
    const wait = {
      call,
      locks: spec.locks,
      ends,
      timeout: this.#timeout,
      listener,
      signal: stop.signal,
      localSignal: stop.signal,
    };
    try {
      for (let left = spec.wait;; left = ends - performance.now()) {
        const request = withWait(withRequestId(spec), Math.min(left, REQUEST_WAIT_MAX));
        try {
          return await waitForGrant(this.#nodes, request, wait);
        } catch (error) {
          signal?.throwIfAborted();
          if (!mayRequeue(error) || performance.now() >= ends) {
            throw error;
          }
        }
      }
    } finally {
      signal?.removeEventListener("abort", giveUp);
    }
  }
}

module.exports = { NamedHolder };
