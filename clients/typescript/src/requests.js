// What is asked of a cluster, as values. Arguments are checked here, before anything is sent.

import { randomUUID } from "node:crypto";

import { whoFields } from "./who.js";

/** @typedef {import("./index.js").AcquireOptions} AcquireOptions */
/** @typedef {import("./index.js").Claim} Claim */
/** @typedef {import("./who.js").Who} Who */

/**
 * @typedef {object} Request One call of the HTTP API.
 * @property {string} method
 * @property {string} path
 * @property {string} expects The field by which an answer is known to come from oarlock.
 * @property {Record<string, unknown>} [body]
 * @property {boolean} [isOnce] Whether a second time could have a second effect.
 */

/**
 * @typedef {object} Wish Locks that a client wants, and on which terms. Durations are milliseconds.
 * @property {string} names For messages.
 * @property {string[]} locks Their names.
 * @property {Who} who
 * @property {number} ttl
 * @property {number} wait
 * @property {number | undefined} maxHold
 * @property {Request & { body: Record<string, unknown> }} request Without a request id.
 */

const TTL = { least: 0.1, most: 86_400 };
/** A shorter TTL counts as this one: renewals need time, and a busy machine answers after 50 ms. */
const TTL_KEPT_LEAST = 0.5;
const HOLDER_TTL_MOST = 366 * 86_400;
const LOCK_DELAY_MOST = 3_600;
const LOCKS_MOST = 64;
const MAX_HOLD = { least: 1, most: 366 * 86_400 };
const MIN_HOLD_MOST = MAX_HOLD.most;
/** A job that runs once per tick closes its lock for a part of it. The rest allows for drift. */
const TICK = { least: 1, closedPart: 0.9 };
const PRIORITY_MOST = 9;

const CLAIM_FIELDS = ["shared", "permits", "limit", "lockDelay"];
const ACQUIRE_FIELDS = ["ttl", "wait", "held", "owner", "metadata", "terms", "signal", "onWait"];
const TERMS = [
  "reason",
  "build",
  "priority",
  "maxHold",
  "minHold",
  "any",
  "under",
  "override",
];

/**
 * Throws if an object has other fields, which are spelling mistakes.
 * @param {unknown} given
 * @param {readonly string[]} known
 * @param {string} what
 */
export function checkFields(given, known, what) {
  if (typeof given !== "object" || given === null) {
    throw new TypeError(`${what} are an object such as { ${known[0]}: … }, not ${shown(given)}`);
  }
  const unknown = Object.keys(given).find((name) => !known.includes(name));
  if (unknown !== undefined) {
    throw new TypeError(`${what} have no \`${unknown}\`; there are ${known.join(", ")}`);
  }
}

/**
 * Returns a duration in milliseconds, or says why it is none.
 * @param {unknown} value Seconds.
 * @param {string} what
 * @param {number} least
 * @param {number} most
 */
export function milliseconds(value, what, least, most) {
  if (typeof value !== "number") {
    throw new TypeError(`${what} is a number of seconds, not ${shown(value)}`);
  }
  if (!(value >= least && value <= most)) {
    const bounds = most === Infinity ? `at least ${least}` : `${least} to ${most}`;
    throw new RangeError(`${what} is ${bounds} seconds, not ${value}`);
  }
  return Math.round(value * 1000);
}

/** @param {unknown} value */
function shown(value) {
  return typeof value === "string" ? JSON.stringify(value) : String(value);
}

/**
 * @param {unknown} value
 * @param {string} what
 */
function text(value, what) {
  if (typeof value !== "string") {
    throw new TypeError(`${what} is a text, not ${shown(value)}`);
  }
  if (/\p{Surrogate}/u.test(value)) {
    throw new RangeError(`${what} holds characters that are not Unicode: ${shown(value)}`);
  }
  return value;
}

/** @param {unknown} name */
function lockName(name) {
  if (text(name, "the name of a lock") === "") {
    throw new RangeError("the name of a lock is empty");
  }
  return /** @type {string} */ (name);
}

/** @param {unknown} name */
export function holderName(name) {
  if (text(name, "the name of a holder") === "") {
    throw new RangeError("the name of a holder is empty");
  }
  return /** @type {string} */ (name);
}

/**
 * Returns the TTL of a holder in milliseconds. With `Infinity`, which JSON writes as null, it never
 * expires.
 * @param {unknown} ttl
 */
function holderTtl(ttl) {
  return ttl === Infinity ? Infinity : milliseconds(ttl, "ttl", TTL.least, HOLDER_TTL_MOST);
}

/**
 * @param {unknown} value
 * @param {string} what
 */
function count(value, what, least = 1) {
  if (value !== undefined && !Number.isSafeInteger(value)) {
    throw new TypeError(`${what} is a whole number, not ${shown(value)}`);
  }
  if (value !== undefined && /** @type {number} */ (value) < least) {
    throw new RangeError(`${what} is at least ${least}, not ${value}`);
  }
  return /** @type {number | undefined} */ (value);
}

/**
 * Returns the fields that the API has for a claim.
 * @param {Omit<Claim, "name">} claim
 */
function claimFields({ shared = false, permits, limit, lockDelay }) {
  if (typeof shared !== "boolean") {
    throw new TypeError(`shared is true or false, not ${shown(shared)}`);
  }
  const [some, all] = [count(permits, "permits"), count(limit, "limit")];
  if (shared && all !== undefined) {
    throw new RangeError("a lock is taken shared or by permits, not both");
  }
  if (some !== undefined && all === undefined) {
    throw new RangeError("permits needs limit: how many permits there are");
  }
  if (some !== undefined && all !== undefined && some > all) {
    throw new RangeError(`${some} permits of ${all} can never be had`);
  }
  return {
    ...(all === undefined
      ? { mode: shared ? "shared" : "exclusive" }
      : { mode: "permits", permits: some ?? 1, limit: all }),
    ...lockDelayField(lockDelay),
  };
}

/** @param {number | undefined} delay */
function lockDelayField(delay) {
  return delay === undefined
    ? {}
    : { lock_delay_ms: milliseconds(delay, "lockDelay", 0, LOCK_DELAY_MOST) };
}

/**
 * Returns the fields that the API has for the terms of a deployment.
 * @param {import("./index.js").Terms} terms
 */
function termFields(terms) {
  checkFields(terms, TERMS, "terms");
  const { build, priority, maxHold, minHold, any, under, override } = terms;
  if (priority !== undefined && priority > PRIORITY_MOST) {
    throw new RangeError(`priority is at most ${PRIORITY_MOST}, not ${priority}`);
  }
  if (any !== undefined && typeof any !== "boolean" && typeof any !== "number") {
    throw new TypeError(`any is true, false or a number of locks, not ${shown(any)}`);
  }
  if (under !== undefined && override !== undefined) {
    throw new RangeError("under passes one freeze and override all of them: give one");
  }
  const fields = {
    build: count(build, "build", 0),
    priority: count(priority, "priority", 0),
    max_hold_ms: maxHold === undefined
      ? undefined
      : milliseconds(maxHold, "maxHold", MAX_HOLD.least, MAX_HOLD.most),
    min_hold_ms: minHold === undefined
      ? undefined
      : milliseconds(minHold, "minHold", 0, MIN_HOLD_MOST),
    any: any ? true : undefined,
    count: typeof any === "number" ? count(any, "any") : undefined,
    under: under === undefined ? undefined : text(under, "under"),
    override: override === undefined ? undefined : text(override, "override"),
  };
  return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined));
}

/**
 * Returns who asks. An option wins over its variable.
 * @param {AcquireOptions} options
 * @param {Who} usual
 * @returns {Who}
 */
function whoOf({ owner, as, held = false }, usual) {
  const name = as === undefined ? usual.as : as === false ? undefined : holderName(as);
  if (typeof held !== "boolean") {
    throw new TypeError(`held is true or false, not ${shown(held)}`);
  }
  if (held && name === undefined) {
    throw new RangeError("held needs the name of a holder: pass as, or set OARLOCK_AS");
  }
  const shownOwner = owner === undefined ? usual.owner : text(owner, "owner");
  return { ...usual, owner: shownOwner, as: name, held, isInherited: as === undefined };
}

/**
 * @param {AcquireOptions} options
 * @param {Who} usual
 */
function acquireFields(options, usual) {
  const { ttl = 30, wait = 0, metadata = {}, terms = {}, signal, onWait } = options;
  if (typeof metadata !== "object" || metadata === null) {
    throw new TypeError(`metadata is an object of texts, not ${shown(metadata)}`);
  }
  for (const [key, value] of Object.entries(metadata)) {
    text(value, `metadata.${text(key, "a key of metadata")}`);
  }
  if (signal !== undefined && !(signal instanceof AbortSignal)) {
    throw new TypeError("signal is an AbortSignal");
  }
  if (onWait !== undefined && typeof onWait !== "function") {
    throw new TypeError("onWait is a function");
  }
  const asked = termFields(terms);
  const { reason } = terms;
  const lives = usual.isKept
    ? holderTtl(options.ttl)
    : Math.max(milliseconds(ttl, "ttl", TTL.least, TTL.most), TTL_KEPT_LEAST * 1000);
  const who = whoOf(options, usual);
  return {
    who,
    ttl: lives,
    wait: milliseconds(wait, "wait", 0, Infinity),
    maxHold: /** @type {number | undefined} */ (asked.max_hold_ms),
    body: {
      ...asked,
      ...whoFields(who, {
        ...metadata,
        ...(reason === undefined ? {} : { reason: text(reason, "reason") }),
      }),
      ttl_ms: lives,
    },
  };
}

/**
 * Checks the name and terms of one lock.
 * @param {string} name
 * @param {import("./index.js").LockOptions} options
 * @param {Who} [usual] Who asks, unless the options say otherwise.
 * @returns {Wish}
 */
export function wishOfOne(name, options, usual = {}) {
  const known = [...ACQUIRE_FIELDS, ...CLAIM_FIELDS, ...(usual.isKept ? [] : ["as"])];
  checkFields(options, known, "the options of a lock");
  const { body, ...rest } = acquireFields(options, usual);
  const request = {
    method: "POST",
    path: lockPath(lockName(name)),
    expects: "lease_id",
    body: { ...body, ...claimFields(options) },
  };
  return { names: `\`${name}\``, locks: [name], ...rest, request };
}

/**
 * Returns what several locks are asked for by, as a list that can be read again.
 * @param {Iterable<string | Claim>} names
 */
export function claimsOf(names) {
  if (typeof names === "string" || typeof names?.[Symbol.iterator] !== "function") {
    throw new TypeError(`several locks are a list of names, not ${shown(names)}`);
  }
  return [...names];
}

/**
 * Checks the names and terms of several locks.
 * @param {(string | Claim)[]} names
 * @param {AcquireOptions} options
 * @param {Who} usual Who asks, unless the options say otherwise.
 * @returns {Wish}
 */
export function wishOfSeveral(names, options, usual) {
  checkFields(options, [...ACQUIRE_FIELDS, "as"], "the options of several locks");
  const locks = names.map((one) => {
    const claim = typeof one === "string" ? { name: one } : one;
    checkFields(claim, ["name", ...CLAIM_FIELDS], "the fields of a claim");
    return { name: lockName(claim.name), ...claimFields(claim) };
  });
  if (locks.length < 1 || locks.length > LOCKS_MOST) {
    throw new RangeError(`1 to ${LOCKS_MOST} locks are taken together, not ${locks.length}`);
  }
  const { body, ...rest } = acquireFields(options, usual);
  const request = {
    method: "POST",
    path: "/v1/locks",
    expects: "leases",
    body: { ...body, locks },
  };
  const shownNames = locks.map((lock) => `\`${lock.name}\``).join(", ");
  return { names: shownNames, locks: locks.map(({ name }) => name), ...rest, request };
}

/**
 * Returns the options of a lock for a job that runs once in so many seconds.
 * @param {number} every
 * @param {import("./index.js").OnceOptions} options
 * @returns {AcquireOptions}
 */
export function oncePer(every, options = {}) {
  checkFields(options, ["ttl", "owner", "metadata", "terms", "signal"], "the options of once");
  const { terms = {} } = options;
  checkFields(terms, TERMS.filter((name) => name !== "minHold"), "the terms of once");
  const minHold = milliseconds(every, "every", TICK.least, MIN_HOLD_MOST) * TICK.closedPart / 1000;
  return { ...options, as: false, terms: { ...terms, minHold } };
}

/**
 * Returns the request of a wish under a new id, whose repeats have one effect. Bytes that Node keeps
 * for later ids would be the same in a copy of this process.
 * @param {Wish} wish
 */
export function identified({ request }) {
  return {
    ...request,
    body: { ...request.body, request_id: randomUUID({ disableEntropyCache: true }) },
  };
}

/**
 * Returns the request for what a named holder has.
 * @param {string} as
 * @returns {Request}
 */
export function holderState(as) {
  return { method: "GET", path: `/v1/holders?${encoded({ as })}`, expects: "leases" };
}

/**
 * Returns the request that renews a holder.
 * @param {string} as
 * @param {{ lock?: string | undefined, ttl?: number | undefined }} options
 * @returns {Request}
 */
export function holderRenewal(as, options) {
  checkFields(options, ["lock", "ttl"], "the options of a renewal");
  const lock = options.lock === undefined ? undefined : lockName(options.lock);
  const body = { as, lock, ttl_ms: options.ttl === undefined ? undefined : holderTtl(options.ttl) };
  // A late copy could undo a newer TTL.
  const isOnce = options.ttl !== undefined;
  return { method: "POST", path: "/v1/holders/renew", expects: "leases", body, isOnce };
}

/**
 * Returns the request that releases one lock of a holder, or all of them.
 * @param {string} as
 * @param {string | undefined} lock
 * @returns {Request}
 */
export function holderRelease(as, lock) {
  const body = { as, lock: lock === undefined ? undefined : lockName(lock) };
  // A late copy could end a lock that the next job took under the same name.
  return { method: "POST", path: "/v1/holders/release", expects: "released", body, isOnce: true };
}

/**
 * Returns the path of a lock. The slash separates the parts of a name.
 * @param {string} name
 */
function lockPath(name) {
  return `/v1/locks/${name.split("/").map(encodeURIComponent).join("/")}`;
}

/**
 * Returns the request for the state of a lock.
 * @param {string} name
 * @param {{ stale?: boolean }} options
 * @returns {Request}
 */
export function inspection(name, options) {
  checkFields(options, ["stale"], "the options of an inspection");
  const query = options.stale ? "?consistency=stale" : "";
  return { method: "GET", path: lockPath(lockName(name)) + query, expects: "lock" };
}

/**
 * Returns the request for a page of the locks whose names begin with `prefix`.
 * @param {string} prefix
 * @param {string | null} cursor
 * @returns {Request}
 */
export function page(prefix, cursor) {
  const query = { prefix: text(prefix, "prefix"), limit: "1000", ...(cursor ? { cursor } : {}) };
  return { method: "GET", path: `/v1/locks?${encoded(query)}`, expects: "locks" };
}

/**
 * Returns the request that takes a lock from its holders.
 * @param {string} name
 * @param {{ reason: string, token?: number, all?: boolean, lockDelay?: number }} options
 * @returns {Request}
 */
export function forceRelease(name, options) {
  checkFields(options, ["reason", "token", "all", "lockDelay"], "the options of forceRelease");
  const { all = false } = options;
  const token = count(options.token, "token");
  if ((token === undefined) !== (all === true)) {
    throw new RangeError("name the token of one holder, or say all: true for every holder");
  }
  const query = encoded({
    ...(token === undefined ? { all: "true" } : { token: String(token) }),
    reason: text(options.reason, "reason"),
    ...lockDelayField(options.lockDelay),
  });
  const path = `${lockPath(lockName(name))}?${query}`;
  // A second time could take the lock from a holder that came in between.
  return { method: "DELETE", path, expects: "released", isOnce: token === undefined };
}

/**
 * Returns a query. The cluster reads a plus as a plus, so a space is not written as one.
 * @param {Record<string, string | number | undefined>} fields
 */
function encoded(fields) {
  const pairs = Object.entries(fields);
  return pairs.map(([name, value]) => `${name}=${encodeURIComponent(value ?? "")}`).join("&");
}
