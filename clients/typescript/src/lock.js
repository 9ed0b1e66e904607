// The `Lock` object that a program receives. Its members are documented in index.d.ts.

import { release } from "./locking.js";

/** @typedef {import("./renewal.js").HeldLeases} HeldLeases */

export class Lock {
  /** @type {HeldLeases} */
  #holding;
  /** @type {Promise<void> | undefined} */
  #ending;
  #timeout;

  /**
   * @param {HeldLeases} holding
   * @param {number} timeout
   */
  constructor(holding, timeout) {
    this.#holding = holding;
    this.#timeout = timeout;
  }

  get signal() {
    return this.#holding.signal;
  }

  get token() {
    return this.#only("token", "see tokens").token;
  }

  get tokens() {
    return Object.fromEntries(this.#holding.leases.map(({ name, token }) => [name, token]));
  }

  get leaseId() {
    return this.#only("leaseId", "each has a lease of its own").id;
  }

  get wanted() {
    return this.#holding.leases.find((lease) => lease.wanted)?.wanted ?? null;
  }

  get lost() {
    return this.#holding.state === "lost";
  }

  remaining() {
    return this.#holding.remaining() / 1000;
  }

  raiseIfLost() {
    this.signal.throwIfAborted();
    if (this.#holding.state === "released") {
      throw new Error(`${this.#holding.names}: released already`);
    }
  }

  async release() {
    if (this.#ending !== undefined) {
      // Only the first call reports an error.
      return await this.#ending.catch(() => {});
    }
    this.#ending = release(this.#holding, this.#timeout);
    return await this.#ending;
  }

  async [Symbol.asyncDispose]() {
    await this.release();
  }

  /**
   * @param {string} what
   * @param {string} instead
   */
  #only(what, instead) {
    const [lease, ...others] = this.#holding.leases;
    if (lease === undefined || others.length > 0) {
      throw new Error(`several locks are held, and \`${what}\` is for one: ${instead}`);
    }
    return lease;
  }
}
