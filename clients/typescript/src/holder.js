// A holder with a name, whose locks outlive this process.
//
// Nothing here renews a lock in the background or takes a request back. A repeated acquire returns
// the lease that the holder has, so a call that is given up must not release it.

import { askOnce, mayAskAnew, placeOf, WAIT_ONCE_MOST, withWait } from "./locking.js";
import { holderRelease, holderRenewal, identified, wishOfOne } from "./requests.js";

/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./requests.js").Wish} Wish */

/**
 * A longer wait than one request allows is repeated after so many milliseconds, which keeps its
 * place. In an object, so that tests can shorten it.
 */
export const repeat = { after: WAIT_ONCE_MOST / 2 };

export class NamedHolder {
  #nodes;
  #timeout;
  #who;

  /**
   * @param {Nodes} nodes
   * @param {number} timeout
   * @param {import("./who.js").Who & { as: string }} who
   */
  constructor(nodes, timeout, who) {
    this.#nodes = nodes;
    this.#timeout = timeout;
    this.#who = { ...who, isKept: true };
  }

  get name() {
    return this.#who.as;
  }

  /**
   * @param {string} lock
   * @param {import("./index.js").HolderLockOptions} options
   * @returns {Promise<import("./index.js").Grant>}
   */
  async acquire(lock, options) {
    const wish = wishOfOne(lock, options, this.#who);
    options.signal?.throwIfAborted();
    const { data } = wish.wait > 0
      ? await this.#wait(wish, options)
      : await askOnce(this.#nodes, identified(wish), this.#timeout);
    return { lock: data.lock, token: data.token };
  }

  /**
   * @param {{ lock?: string | undefined, ttl?: number | undefined }} [options]
   * @returns {Promise<import("./index.js").HolderState>}
   */
  async renew(options = {}) {
    return (await this.#nodes.ask(holderRenewal(this.name, options), this.#timeout)).data;
  }

  /** @param {string} [lock] */
  async release(lock) {
    const { data } = await this.#nodes.ask(holderRelease(this.name, lock), this.#timeout);
    /** @type {import("./index.js").Grant[]} */
    const ended = data.released;
    return [...new Set(ended.filter((one) => !one.freeze).map((one) => one.lock))].sort();
  }

  /**
   * @param {Wish} wish
   * @param {import("./index.js").HolderLockOptions} options
   */
  async #wait(wish, { signal, onWait }) {
    for (const ends = performance.now() + wish.wait;;) {
      const left = Math.max(ends - performance.now(), 1);
      const wait = Math.min(left, WAIT_ONCE_MOST);
      const stop = new AbortController();
      const giveUp = () => stop.abort(signal?.reason);
      const hear = (/** @type {any} */ event) => {
        new Promise((resolve) => resolve(onWait?.(placeOf(event)))).catch((it) => stop.abort(it));
      };
      const due = Symbol("a repeat is due");
      const timer = wait < left ? setTimeout(() => stop.abort(due), repeat.after) : undefined;
      signal?.addEventListener("abort", giveUp, { once: true });
      try {
        const request = withWait(identified(wish), wait);
        return await this.#nodes.follow(request, wait + this.#timeout, hear, stop.signal);
      } catch (error) {
        signal?.throwIfAborted();
        if (error !== due && !(mayAskAnew(error) && performance.now() < ends)) {
          throw error;
        }
      } finally {
        clearTimeout(timer);
        signal?.removeEventListener("abort", giveUp);
      }
    }
  }
}
