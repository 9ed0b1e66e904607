// The calls of a program.

import { LockHeld, NotHeld } from "./errors.js";
import { NamedHolder } from "./holder.js";
import { Lock } from "./lock.js";
import { acquire, placeOf } from "./locking.js";
import { Nodes } from "./nodes.js";
import {
  checkFields,
  claimsOf,
  forceRelease,
  holderName,
  holderState,
  inspection,
  milliseconds,
  oncePer,
  page,
  wishOfOne,
  wishOfSeveral,
} from "./requests.js";
import { clean, readSettings } from "./settings.js";

/** @typedef {import("./index.js").AcquireOptions} AcquireOptions */
/** @typedef {import("./index.js").Claim} Claim */
/** @typedef {import("./index.js").ClusterState} ClusterState */
/** @typedef {import("./index.js").LockOptions} LockOptions */
/** @typedef {import("./index.js").LockState} LockState */
/** @typedef {import("./requests.js").Wish} Wish */

const OPTIONS = ["endpoints", "token", "ca", "cert", "key", "insecure", "timeout"];
/** A node that is asked for the state of the cluster answers at once, or not at all. */
const STATUS_MOST = 3_000;

export class Client {
  #nodes;
  #timeout;
  /** What `OARLOCK_OWNER` and `OARLOCK_AS` say. */
  #who;

  /** @param {import("./index.js").ClientOptions} [options] */
  constructor(options = {}) {
    checkFields(options, OPTIONS, "the options of a client");
    this.#timeout = milliseconds(options.timeout ?? 15, "timeout", 0.001, 86_400);
    const settings = readSettings(options, process.env);
    this.#nodes = new Nodes(settings);
    this.#who = {
      owner: clean(process.env.OARLOCK_OWNER ?? "") || undefined,
      as: clean(process.env.OARLOCK_AS ?? "") || undefined,
      hasFixedToken: settings.token !== undefined && settings.source.tokenFile === undefined,
    };
  }

  /**
   * @template T
   * @param {string} name
   * @param {LockOptions | ((lock: Lock) => Promise<T> | T)} options
   * @param {(lock: Lock) => Promise<T> | T} [work]
   * @returns {Promise<T>}
   */
  async lock(name, options, work) {
    const [terms, run] = workOf(options, work);
    return await within(await this.acquire(name, terms), run);
  }

  /**
   * @template T
   * @param {Iterable<string | Claim>} names
   * @param {AcquireOptions | ((lock: Lock) => Promise<T> | T)} options
   * @param {(lock: Lock) => Promise<T> | T} [work]
   * @returns {Promise<T>}
   */
  async locks(names, options, work) {
    const [terms, run] = workOf(options, work);
    return await within(await this.acquireAll(names, terms), run);
  }

  /**
   * @param {string} name
   * @param {LockOptions} [options]
   */
  async acquire(name, options = {}) {
    return await this.#acquire((who) => wishOfOne(name, options, who), options);
  }

  /**
   * @param {Iterable<string | Claim>} names
   * @param {AcquireOptions} [options]
   */
  async acquireAll(names, options = {}) {
    const claims = claimsOf(names);
    return await this.#acquire((who) => wishOfSeveral(claims, options, who), options);
  }

  /**
   * @param {string} name
   * @param {number} every
   * @param {import("./index.js").OnceOptions | ((lock: Lock) => unknown)} options
   * @param {(lock: Lock) => unknown} [work]
   */
  async once(name, every, options, work) {
    const [given, run] = workOf(options, work);
    let lock;
    try {
      lock = await this.acquire(name, oncePer(every, given));
    } catch (error) {
      if (error instanceof LockHeld && error.type === "lock-held") {
        return false;
      }
      throw error;
    }
    await within(lock, run);
    return true;
  }

  /** @param {string | undefined} [name] */
  holder(name = this.#who.as) {
    if (name === undefined) {
      throw new TypeError("pass the name of the holder, or set OARLOCK_AS");
    }
    return new NamedHolder(this.#nodes, this.#timeout, { ...this.#who, as: holderName(name) });
  }

  /**
   * @param {string} name
   * @param {{ stale?: boolean }} [options]
   * @returns {Promise<LockState>}
   */
  async inspect(name, options = {}) {
    return (await this.#nodes.ask(inspection(name, options), this.#timeout)).data;
  }

  /**
   * @param {string} [prefix]
   * @returns {AsyncGenerator<LockState, void, undefined>}
   */
  async *list(prefix = "") {
    /** @type {string | null} */
    let cursor = null;
    do {
      /** @type {import("./nodes.js").Result} */
      const answer = await this.#nodes.ask(page(prefix, cursor), this.#timeout);
      yield* answer.data.locks;
      cursor = answer.data.cursor ?? null;
    } while (cursor !== null);
  }

  /**
   * @param {string} name
   * @param {{ reason: string, token?: number, all?: boolean, lockDelay?: number }} options
   * @returns {Promise<number[]>}
   */
  async forceRelease(name, options) {
    const { data } = await this.#nodes.ask(forceRelease(name, options), this.#timeout);
    return data.released.map((/** @type {{ token: number }} */ taken) => taken.token);
  }

  /** @returns {Promise<ClusterState>} */
  async status() {
    const request = { method: "GET", path: "/v1/cluster", expects: "members" };
    const states = await this.#nodes.each(request, Math.min(this.#timeout, STATUS_MOST));
    return states.find((state) => state.ready && state.leader_id) ?? states[0];
  }

  /**
   * Returns whether a holder has one of the locks, or waits for it. Only then an inherited name
   * counts: tasks that used it for other locks would share them.
   * @param {string} as
   * @param {string[]} locks
   */
  async #canJoin(as, locks) {
    try {
      const { data } = await this.#nodes.ask(holderState(as), this.#timeout);
      return [...data.leases, ...data.waiting].some((it) => !it.freeze && locks.includes(it.lock));
    } catch (error) {
      if (error instanceof NotHeld) {
        return false;
      }
      throw error;
    }
  }

  /**
   * @param {(usual: import("./who.js").Who) => Wish} wishOf
   * @param {AcquireOptions} options
   */
  async #acquire(wishOf, options) {
    let wish = wishOf(this.#who);
    const { as, held, isInherited } = wish.who;
    if (as !== undefined && isInherited && !held && !await this.#canJoin(as, wish.locks)) {
      wish = wishOf({ ...this.#who, as: undefined });
    }
    const { signal, onWait } = options;
    const holding = await acquire(this.#nodes, wish, this.#timeout, signal, (event) => {
      return onWait?.(placeOf(event));
    });
    return new Lock(holding, this.#timeout);
  }
}

/**
 * Returns the options, which may be left out, and the work.
 * @template T, O
 * @param {O | ((lock: Lock) => Promise<T> | T)} options
 * @param {((lock: Lock) => Promise<T> | T) | undefined} work
 * @returns {[O | undefined, (lock: Lock) => Promise<T> | T]}
 */
function workOf(options, work) {
  const [terms, run] = typeof options === "function" ? [undefined, options] : [options, work];
  if (typeof run !== "function") {
    throw new TypeError("name the work as a function; to hold the lock without one, use acquire");
  }
  return [/** @type {O | undefined} */ (terms), /** @type {(lock: Lock) => T} */ (run)];
}

/**
 * Works under a lock, and gives it back.
 * @template T
 * @param {Lock} lock
 * @param {(lock: Lock) => Promise<T> | T} work
 */
async function within(lock, work) {
  let result;
  try {
    result = await work(lock);
  } catch (error) {
    // The error of the work says more than that of the release.
    await lock.release().catch(() => {});
    // Functions of Node wrap the reason of a signal into an error of their own.
    const { reason } = lock.signal;
    throw reason !== undefined && /** @type {Error} */ (error)?.cause === reason ? reason : error;
  }
  await lock.release();
  return result;
}
