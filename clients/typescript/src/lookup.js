// Resolves host names, and keeps their last addresses.
//
// A lookup takes 5 s if the first name server is down, and fails if all are. That is longer than an
// attempt may take, and the addresses have rarely changed. A lookup therefore outlives the attempt
// that started it, and a new connection uses the kept addresses if the lookup is slow or fails.
// "No such name" is a result and not a failure: the former addresses may belong to another host now.
//
// Only `dns.lookup` resolves a name as the system does, with /etc/hosts and search domains. It cannot
// be canceled, keeps the process alive, and occupies a thread of libuv's pool, which runs only two
// lookups at a time by default, or four with UV_THREADPOOL_SIZE=8. All clients therefore share one
// lookup per name, and no lookup is repeated unless a call or a connection needs it.

"use strict";

const { dns, net, performance } = require("./builtins.js");
const { startTimer } = require("./timer.js");

/** @typedef {import("node:dns").LookupAddress} LookupAddress */

/** Connections wait for a lookup only during its first milliseconds. */
const LOOKUP_WAIT = 100;
/**
 * A result is used without a new lookup for as long as its own lookup took, up to this many
 * milliseconds. Otherwise the connection that has waited for a slow lookup would start a second one.
 */
const FRESH_MAX = 1_000;
const LOCALHOST = ["127.0.0.1", "::1"];

/** @type {Map<string, Host>} Exported so that tests can clear it. */
const hosts = new Map();

/** A host name with its last addresses, or an IP address. */
class Host {
  /** @type {LookupAddress[]} */
  #addresses = [];
  /** @type {NodeJS.ErrnoException | null} The error of the last lookup that has finished. */
  #failure = null;
  #freshUntil = 0;
  /** @type {Promise<void> | undefined} The lookup in progress. */
  #lookup;
  #name;
  #isAddress;
  /** Resolves when the latest lookup has finished, or has taken `LOOKUP_WAIT`. */
  #waited = Promise.resolve();

  /**
   * Returns the state of a host, which all clients of the process share.
   * @param {string} name
   */
  static of(name) {
    const host = hosts.get(name) ?? new Host(name);
    hosts.set(name, host);
    return host;
  }

  /** @param {string} name */
  constructor(name) {
    this.#name = name;
    this.#isAddress = net.isIP(name) !== 0;
  }

  get hasAddress() {
    return this.#addresses.length > 0 || this.#isAddress;
  }

  get isLookingUp() {
    return this.#lookup !== undefined;
  }

  /** Explains why the host has no address. */
  get error() {
    const state = this.#failure ? `failed: ${this.#failure.message}` : "has not finished";
    const error = new Error(`the DNS lookup of ${this.#name} ${state}`);
    return Object.assign(error, { code: this.#failure?.code });
  }

  /**
   * Returns whether the host has an address that is not in the set.
   * @param {ReadonlySet<string>} tried
   */
  hasAddressBesides(tried) {
    return this.#addresses.some(({ address }) => !tried.has(address));
  }

  /** Looks the name up if it has no address. Returns whether it has one after the lookup. */
  async findAddress() {
    if (!this.hasAddress) {
      await this.#lookUp();
    }
    return this.hasAddress;
  }

  /** Returns the addresses for a new connection within `LOOKUP_WAIT`, or throws if there are none. */
  async resolve() {
    if (performance.now() >= this.#freshUntil) {
      this.#lookUp();
      await this.#waited;
    }
    if (this.#addresses.length === 0) {
      throw this.error;
    }
    return this.#addresses;
  }

  /** Starts a lookup, unless one is in progress. The promise never rejects. */
  #lookUp() {
    if (this.#lookup === undefined) {
      const lookup = this.#query().finally(() => this.#lookup = undefined);
      this.#lookup = lookup;
      this.#waited = new Promise((resolve) => {
        const cancelTimer = startTimer(LOOKUP_WAIT, resolve, { isBackground: true });
        lookup.then(cancelTimer).then(resolve);
      });
    }
    return this.#lookup;
  }

  async #query() {
    const startedAt = performance.now();
    // These are the hints with which Node itself connects.
    const hints = process.platform === "win32" ? 0 : dns.ADDRCONFIG;
    try {
      this.#addresses = await new Promise((resolve, reject) => {
        dns.lookup(this.#name, { all: true, hints }, (error, found) => {
          error ? reject(error) : resolve(found);
        });
      });
      const now = performance.now();
      this.#freshUntil = now + Math.min(now - startedAt, FRESH_MAX);
    } catch (error) {
      this.#failure = /** @type {NodeJS.ErrnoException} */ (error);
      // Node reports both EAI_NONAME and EAI_NODATA with this code.
      if (this.#failure.code === "ENOTFOUND") {
        this.#addresses = [];
      }
    }
  }
}

/**
 * Returns whether two addresses count as one. `localhost` resolves to both loopback addresses, but a
 * node often listens on only one. Any other pair of IPv4 and IPv6 addresses may be two hosts.
 * @param {string} one
 * @param {string} other
 */
function isSameAddress(one, other) {
  return one === other || (LOCALHOST.includes(one) && LOCALHOST.includes(other));
}

/**
 * Waits until one of the hosts has an address, all their lookups have failed, `span` milliseconds
 * have passed, or the signal is aborted.
 * @param {Host[]} candidates
 * @param {number} span
 * @param {AbortSignal} [signal]
 */
async function waitForAddress(candidates, span, signal) {
  if (signal?.aborted) {
    return;
  }
  await new Promise((resolve) => {
    const finish = () => {
      cancelTimer();
      signal?.removeEventListener("abort", finish);
      resolve(undefined);
    };
    const cancelTimer = startTimer(Infinity, finish, { ends: performance.now() + span });
    signal?.addEventListener("abort", finish);
    const lookups = candidates.map((host) => host.findAddress().then((has) => has && finish()));
    Promise.all(lookups).then(finish);
  });
}

/**
 * Looks up the hosts that have no address, so that a later failover does not depend on DNS. The
 * lookups run one at a time, because two that hang would delay all others in the process.
 * @param {Host[]} candidates
 */
async function findMissingAddresses(candidates) {
  const missing = candidates.filter((host) => !host.hasAddress);
  if (!missing.some((host) => host.isLookingUp)) {
    for (const host of missing) {
      await host.findAddress();
    }
  }
}

/**
 * Adapts a resolver to the option `lookup` of a connection.
 * @param {(host: Host) => Promise<LookupAddress[]>} resolver
 * @returns {import("node:net").LookupFunction}
 */
function lookupOption(resolver) {
  return (name, options, done) => {
    const succeed = (/** @type {LookupAddress[]} */ found) => {
      const { address = "", family = 0 } = found[0] ?? {};
      const wantsAll = "all" in options && options.all;
      wantsAll ? /** @type {Function} */ (done)(null, found) : done(null, address, family);
    };
    resolver(Host.of(name)).then(succeed, (error) => done(error, "", 0));
  };
}

module.exports = { findMissingAddresses, Host, hosts, isSameAddress, lookupOption, waitForAddress };
