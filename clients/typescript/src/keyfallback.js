// Keeps running work alive while the cluster does not know the issuer's new signing key.
//
// When an issuer starts to sign with a new key, the cluster rejects the new JWTs with 401 until it
// has fetched that key. This can take long if the issuer's key endpoint is down. A client that
// presented only its latest JWT would lose its locks and queue positions, although the cluster
// still accepts the previous JWT for them, even after that JWT has expired.
//
// The client therefore retains the last JWT of the former key. After a 401 for the latest JWT, it
// presents the former JWT for 30 s, and then tries the latest JWT again. A change of the key is
// detected by comparing the JWTs' headers, which specify the key. Nothing is decoded.

"use strict";

const { performance } = require("./builtins.js");
const { findJwts } = require("./jwt.js");

/** Durations in milliseconds. They are in an object so that tests can shorten them. */
const fallbackTimes = {
  /** One fallback. The cluster fetches an issuer's keys at most once in this time. */
  duration: 30_000,
  /** The time after a change of the key for which the cluster accepts JWTs of the former key. */
  retention: 24 * 3_600_000,
};

/**
 * The latest token, and the JWT of the former signing key. This is separate from `KeyFallback`
 * because clients share their ID tokens, and a 401 from one cluster must not affect another.
 */
class TokenHistory {
  /** @type {string | undefined} */
  latest;
  /** @type {string | undefined} */
  former;
  changedAt = 0;

  /** @param {string} [token] */
  constructor(token) {
    this.latest = token;
  }

  /** @param {string | undefined} token */
  replace(token) {
    const [before, after] = [header(this.latest), header(token)];
    if (after === undefined) {
      this.former = undefined;
    } else if (this.hasFormer(fallbackTimes.retention / 2)) {
      // The cluster may never have accepted a key in between, so a recent former JWT is kept.
    } else if (before !== undefined && before !== after) {
      this.former = this.latest;
      this.changedAt = performance.now();
    }
    this.latest = token;
  }

  /** @param {number} ageMax */
  hasFormer(ageMax) {
    return this.former !== undefined && performance.now() - this.changedAt < ageMax;
  }
}

/** Selects the token to present: the latest token, or the JWT of the former signing key. */
class KeyFallback {
  #tokens;
  /**
   * The JWT that is presented during a fallback.
   * @type {string | undefined}
   */
  #fallback;
  #startedAt = 0;

  /** @param {TokenHistory} tokens */
  constructor(tokens) {
    this.#tokens = tokens;
  }

  /** Returns the token for the next request. A latest token that is not a JWT ends a fallback. */
  presented() {
    const hasElapsed = performance.now() - this.#startedAt >= fallbackTimes.duration;
    if (hasElapsed || this.#tokens.former === undefined) {
      this.#fallback = undefined;
    }
    return this.#fallback ?? this.#tokens.latest;
  }

  /**
   * Handles a 401 for `token`. Starts a fallback if it is the latest JWT.
   * @param {string | undefined} token
   */
  onUnauthenticated(token) {
    const isUsable = this.#tokens.hasFormer(fallbackTimes.retention);
    if (token === this.#tokens.latest && this.#fallback === undefined && isUsable) {
      this.#fallback = this.#tokens.former;
      this.#startedAt = performance.now();
    }
  }
}

/**
 * Returns the first segment of a JWT, or `undefined` for any other token.
 * @param {string} [token]
 */
function header(token = "") {
  return findJwts(token)[0] === token ? token.split(".")[0] : undefined;
}

module.exports = { fallbackTimes, KeyFallback, TokenHistory };
