// A named holder, whose locks outlive this process.
//
// These locks are not renewed in the background, and an aborted acquire is not undone. An acquire
// returns the existing lease if the holder already has the lock, so undoing it could release a lock
// that another job relies on. For the same reason, a grant that arrives too late is not released. The
// next attempt restarts its TTL, or acquires the lock again if it has expired.

"use strict";

const { clearTimeout, performance, setTimeout } = require("./builtins.js");
const { clock } = require("./clock.js");
const { untilHeld } = require("./lategrant.js");
const { LEGACY_WAIT_MAX, sendByName } = require("./legacy.js");
const { mayRequeue, placeOf, REQUEST_WAIT_MAX, withWait } = require("./locking.js");
const { leasesOf } = require("./renewal.js");
const { holderRelease, holderRenewal, singleLockSpec, withRequestId } = require("./requests.js");
const { tryAcquire, waitForGrant } = require("./waiting.js");

/** @typedef {import("./call.js").Call} Call */
/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./requests.js").AcquireSpec} AcquireSpec */

/**
 * A wait of more than an hour is resent after this many milliseconds. A new request of the same
 * holder keeps the queue position at every feature level, so no fallback is needed. The value is in
 * an object so that tests can shorten it.
 */
const resend = { after: LEGACY_WAIT_MAX / 2 };

class NamedHolder {
  #currentNodes;
  #timeout;
  #identity;

  /**
   * @param {() => Nodes} currentNodes Returns the nodes for a new call.
   * @param {number} timeout
   * @param {import("./identity.js").Identity & { as: string }} identity
   */
  constructor(currentNodes, timeout, identity) {
    this.#currentNodes = currentNodes;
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
    const nodes = this.#currentNodes();
    const call = nodes.startCall(spec.wait + this.#timeout);
    return await untilHeld(spec, call, signal, async (wait) => {
      try {
        const reply = wait > 0
          ? await this.#wait(nodes, call, { ...spec, wait }, options)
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
    return (await sendByName(this.#currentNodes(), request, this.#timeout, "renewal")).data;
  }

  /** @param {string} [lock] */
  async release(lock) {
    const request = holderRelease(this.name, lock);
    const { data } = await sendByName(this.#currentNodes(), request, this.#timeout, "release");
    /** @type {import("./index.js").Grant[]} */
    const ended = data.released;
    return [...new Set(ended.filter((one) => !one.freeze).map((one) => one.lock))].sort();
  }

  /**
   * @param {Nodes} nodes
   * @param {Call} call
   * @param {AcquireSpec} spec
   * @param {import("./index.js").HolderLockOptions} options
   */
  async #wait(nodes, call, spec, { signal, onWait }) {
    const ends = performance.now() + spec.wait;
    const stop = new AbortController();
    const giveUp = () => stop.abort(signal?.reason);
    const listener = (/** @type {any} */ event) => {
      new Promise((resolve) => resolve(onWait?.(placeOf(event)))).catch((it) => stop.abort(it));
    };
    signal?.addEventListener("abort", giveUp, { once: true });
    try {
      const request = withWait(withRequestId(spec), Math.min(spec.wait, LEGACY_WAIT_MAX));
      return await waitForGrant(nodes, request, {
        call,
        locks: spec.locks,
        ends,
        timeout: this.#timeout,
        listener,
        signal: stop.signal,
        localSignal: stop.signal,
        // A resend that gave up its connection to a local waiter would lose the queue position.
        follow: () => this.#follow(nodes, call, spec, ends, listener, stop.signal),
      });
    } catch (error) {
      signal?.throwIfAborted();
      throw error;
    } finally {
      signal?.removeEventListener("abort", giveUp);
    }
  }

  /**
   * Waits in the cluster's queue until `ends`, and resends a long wait before it times out.
   * @param {Nodes} nodes
   * @param {Call} call
   * @param {AcquireSpec} spec
   * @param {number} ends
   * @param {(event: any) => void} listener
   * @param {AbortSignal} signal
   */
  async #follow(nodes, call, spec, ends, listener, signal) {
    // JWTs need feature level 7, which allows long waits. An expired one could not resend the wait.
    const waitMax = nodes.hasJwt ? REQUEST_WAIT_MAX : LEGACY_WAIT_MAX;
    let replacesWait = false;
    for (;;) {
      signal.throwIfAborted();
      const left = Math.max(ends - performance.now(), 1);
      const wait = Math.min(left, waitMax);
      const stop = new AbortController();
      const giveUp = () => stop.abort(signal.reason);
      const due = Symbol("a resend is due");
      const timer = wait < left ? setTimeout(() => stop.abort(due), resend.after) : undefined;
      signal.addEventListener("abort", giveUp, { once: true });
      try {
        const request = withWait(withRequestId(spec), wait);
        const waitEnds = performance.now() + wait;
        const caller = { call, waitEnds, givenUp: stop.signal, signal: stop.signal, replacesWait };
        return await nodes.follow(request, wait + this.#timeout, listener, caller);
      } catch (error) {
        if (error !== due && !(mayRequeue(error) && performance.now() < ends)) {
          throw error;
        }
        replacesWait = error === due;
      } finally {
        clearTimeout(timer);
        signal.removeEventListener("abort", giveUp);
      }
    }
  }
}

module.exports = { NamedHolder, resend };
