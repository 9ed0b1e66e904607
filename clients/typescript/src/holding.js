// Leases that are held: renews them, and knows the moment at which they count as lost.
//
//     held ---- release --------------------------> released
//       \----- not renewed, or taken away -------> lost
//
// Both ends are final. Every look at the state compares it with the clock, so a program that was
// suspended, or had blocked its event loop, never sees a lock that it may have lost. No timer and
// no connection of a renewal keeps the process alive.

import { clock, sleep, sure } from "./clock.js";
import { LockLost, Refused, UnknownOutcome } from "./errors.js";
import { warn } from "./warn.js";

/** @typedef {import("./nodes.js").Nodes} Nodes */
/** @typedef {import("./nodes.js").Result} Result */

/**
 * @typedef {object} Lease
 * @property {string} name
 * @property {string} id
 * @property {number} token
 * @property {number} until When it counts as lost without another renewal, by the clock of leases.
 * @property {import("./index.js").Wanted | null} wanted Who waited at the last renewal.
 */

/**
 * A holder has this part of its trust to stop its work after a loss, before another client can hold
 * the lock.
 */
const STOP_PART = 1 / 3;
/** Renewals are due when this part of the time is over that is left until then. */
const RENEW_AFTER = 1 / 2;
/** Locks with one TTL are renewed at common moments, so many of which are in a TTL. */
const MOMENTS = 30;
/** Shortest pause between two renewals, in milliseconds. */
const RENEW_PAUSE_LEAST = 5;
/**
 * A grant with less of its time left than the first part is renewed at once, and again if the
 * answer was so slow that less than the next part is left.
 */
const FRESH_PARTS = [0.9, 0.5, 0.25];
/** A renewal that is not answered within this part of the TTL goes to the next node, too. */
export const PATIENCE = { part: 1 / 10, least: 10, most: 2_000 };

/** Refusals after which no renewal can succeed. */
const FINAL = ["lease-gone", "lease-unknown"];

/** How a lease ended, for people. */
const HOW = new Map([
  ["forced", "it was taken away by force"],
  ["expired", "it was not renewed in time"],
  ["released", "it was released by its lease id or the name of its holder"],
  ["handed-over", "it was handed over"],
]);

/**
 * Returns when a lease counts as lost: some time before the trust in it ends.
 * @param {number} sentAt
 * @param {number | null} remaining
 * @param {number} waited How long the request had waited, if it was first sent at `sentAt`.
 */
export function heldUntil(sentAt, remaining, waited = 0) {
  if (remaining === null) {
    return Infinity;
  }
  return sentAt + Math.max(sure(waited + remaining) - sure(remaining) * STOP_PART, 0);
}

/**
 * Returns the leases that an answer grants.
 * @param {Result} answer
 * @returns {Lease[]}
 */
export function leasesOf({ data, sentAt, firstSentAt }) {
  const given = data.leases ?? [data];
  return given.map((/** @type {any} */ lease) => ({
    name: lease.lock,
    id: lease.lease_id,
    token: lease.token,
    wanted: null,
    // Both are sure. The second one is later after a long wait.
    until: Math.max(
      heldUntil(sentAt, lease.remaining_ms),
      heldUntil(firstSentAt, lease.remaining_ms, lease.waited_ms),
    ),
  }));
}

/** Leases of one grant, which are kept and lost together. */
export class Holding {
  /** How long a lease lives at most without a renewal. */
  #ttl;
  /** How long before the end of `maxHold` the locks count as lost, or 0 without one. */
  #notice = 0;
  /** Whether `maxHold` ends the locks, and no renewal changes that. */
  #isLast = false;

  /** What the cluster said to the last renewal, if it refused it. */
  #refusal = "";

  /** Whether the program has the locks already. */
  #isKept = false;
  /** When the next renewal is due, by the clock of leases. */
  due = Infinity;

  /** @type {"held" | "lost" | "released"} */
  #state = "held";
  /** Ends the renewals. */
  #ended = new AbortController();
  /** Tells the program of a loss. */
  #lost = new AbortController();

  /**
   * @param {Nodes} nodes
   * @param {Lease[]} leases
   * @param {{ ttl: number, maxHold: number | undefined }} wish
   */
  constructor(nodes, leases, { ttl, maxHold }) {
    this.nodes = nodes;
    this.leases = leases;
    lookFirst(this.#lost.signal, () => this.#look());
    this.names = leases.map((lease) => `\`${lease.name}\``).join(", ");
    this.#ttl = Math.min(ttl, maxHold ?? ttl);
    /** How long one node alone is asked for a renewal. */
    this.patience = Math.min(Math.max(this.#ttl * PATIENCE.part, PATIENCE.least), PATIENCE.most);
    if (maxHold !== undefined) {
      this.#notice = this.#ttl * STOP_PART;
      this.#isLast = maxHold <= ttl;
    }
  }

  /** Whether the locks are held, lost or released at this moment. */
  get state() {
    this.#look();
    return this.#state;
  }

  /** Fires when the locks are lost. */
  get signal() {
    this.#look();
    return this.#lost.signal;
  }

  /** Returns for how many milliseconds the holder may go on without another renewal. */
  remaining() {
    return this.state === "held" ? this.#left() : 0;
  }

  /** Compares the state with the clock. */
  #look() {
    if (this.#state === "held" && this.#left() <= 0) {
      const why = `no renewal was acknowledged in time${this.#refusal}`;
      this.lose(this.#isLast ? "its maxHold is over" : why);
    }
  }

  #left() {
    return Math.min(...this.leases.map((lease) => lease.until)) - clock.now();
  }

  /** Renews at once if some of the TTL is gone, as after a grant whose answer came late. */
  async confirm() {
    const whole = heldUntil(0, this.#ttl);
    for (const part of FRESH_PARTS) {
      if (this.#left() < whole * part) {
        await this.#renewAll(this.#ttl);
      }
    }
  }

  /** Lets the locks be renewed and watched. */
  keep() {
    this.#isKept = true;
    this.plan();
    this.nodes.keeper.keep(this);
  }

  /** Ends the renewals. Returns whether the locks were held until now. */
  release() {
    const isHeld = this.state === "held";
    if (isHeld) {
      this.#state = "released";
      this.#ended.abort();
    }
    return isHeld;
  }

  /**
   * Ends the renewals, and tells the program that the locks are lost.
   * @param {string} reason
   */
  lose(reason) {
    this.#state = "lost";
    this.#ended.abort();
    const error = new LockLost(
      `${this.names} was lost while in use: ${reason}; another client may hold it, so check what ` +
        "this one wrote meanwhile",
    );
    this.#lost.abort(error);
    warn(`${this.names} was lost: ${reason}`);
    return error;
  }

  /** Says when the next renewal is due. */
  plan() {
    // Spread, so that locks that were taken together are not all renewed together for ever.
    const pause = Math.min(this.remaining(), this.#ttl) * RENEW_AFTER * (0.7 + Math.random() * 0.3);
    // The time that `maxHold` leaves only shrinks, and must not hasten the renewals.
    const least = this.#isLast ? this.#ttl / 3 : RENEW_PAUSE_LEAST;
    const now = clock.now();
    const due = now + Math.max(pause, least);
    this.due = Math.max(due - due % (this.#ttl / MOMENTS), now + least);
    this.nodes.keeper.lookWithin(this.due - now);
  }

  /** Asks for each lease alone, until that succeeds or the locks are lost. */
  async renew() {
    const { signal } = this.#ended;
    try {
      await (this.state !== "held" || this.#renewAll(this.remaining()));
    } catch (error) {
      if (signal.aborted) {
        return;
      }
      const { message, problem } = /** @type {Refused} */ (error);
      if (error instanceof Refused && FINAL.includes(error.type)) {
        this.lose(HOW.get(String(problem.how)) ?? message);
        return;
      }
      // The next renewal may succeed.
      warn(`${this.names} was not renewed: ${message}`);
    }
    this.plan();
  }

  /**
   * Returns the request that renews a lease.
   * @param {Lease} lease
   */
  renewal({ id }) {
    return { method: "POST", path: `/v1/leases/${id}/renew`, expects: "remaining_ms" };
  }

  /** @param {number} limit */
  async #renewAll(limit) {
    await Promise.all(this.leases.map((lease) => this.#renew(lease, limit)));
  }

  /**
   * Counts a renewal. An answer that comes too late revives nothing.
   * @param {Lease} lease
   * @param {any} renewed
   * @param {number} sentAt
   */
  extend(lease, renewed, sentAt) {
    const { remaining_ms, waiting, wanted_by, waiting_build = null } = renewed;
    lease.wanted = wanted_by ? { waiting, first: wanted_by, newestBuild: waiting_build } : null;
    if (this.#isKept && this.state !== "held") {
      return;
    }
    let until = heldUntil(sentAt, remaining_ms);
    if (this.#notice > 0) {
      until = Math.min(until, sentAt + sure(remaining_ms) - this.#notice);
      this.#isLast = remaining_ms < this.#ttl * 0.9;
    }
    this.#refusal = "";
    lease.until = Math.max(lease.until, until);
  }

  /**
   * @param {Lease} lease
   * @param {number} limit
   */
  async #renew(lease, limit) {
    const { patience } = this;
    const isBackground = this.#isKept;
    const ends = clock.now() + limit;
    for (;;) {
      try {
        const how = { patience, isBackground, isRenewal: true };
        const left = ends - clock.now();
        const { data, sentAt } = await this.nodes.ask(this.renewal(lease), left, how);
        this.extend(lease, data, sentAt);
        return;
      } catch (error) {
        // Anything else, such as a quota, or a token that is renewed soon, may pass before trust
        // ends.
        const isRefusal = error instanceof Refused && !FINAL.includes(error.type);
        const mayPass = error instanceof UnknownOutcome || isRefusal;
        if (isRefusal) {
          this.#refusal = `: ${error.message}`;
        }
        if (!mayPass || clock.now() >= ends || this.#ended.signal.aborted) {
          throw error;
        }
        warn(`\`${lease.name}\` is not renewed yet: ${error.message}`);
        await sleep(patience, { signal: this.#ended.signal, ref: !isBackground });
      }
    }
  }
}

/**
 * Lets each look at a signal compare the locks with the clock first: while a program computes, no
 * timer can fire it.
 * @param {AbortSignal} signal
 * @param {() => void} look
 */
function lookFirst(signal, look) {
  Object.defineProperties(signal, {
    aborted: {
      get: () => {
        look();
        return Reflect.get(AbortSignal.prototype, "aborted", signal);
      },
    },
    throwIfAborted: {
      value: () => {
        look();
        AbortSignal.prototype.throwIfAborted.call(signal);
      },
    },
  });
}
