// Keeps running work alive while the cluster does not know the issuer's new signing key.
//
// When an issuer starts to sign with a new key, the cluster rejects the new JWTs with 401 until it
// has fetched that key. This can take long if the issuer's key endpoint is down. A client that
// presented only its latest JWT would lose its locks and queue positions, although the cluster
// still accepts an older JWT for them, even after that JWT has expired.
//
// The client therefore retains the last JWT that the cluster accepted. After a 401 for the latest
// JWT, it presents the accepted JWT for 30 s, or until it gets a new token.

"use strict";

const { performance } = require("./builtins.js");
const { findJwts } = require("./jwt.js");

/**
 * @typedef {object} NumberedToken
 * @property {string | undefined} value
 * @property {number} serial Higher for tokens that the client got later.
 */

/** Durations in milliseconds. They are in an object so that tests can shorten them. */
const fallbackTimes = {
  /** One fallback. The cluster fetches an issuer's keys at most once in this time. */
  duration: 30_000,
};

/** Selects the token to present: the latest token, or the last accepted JWT. */
class JwtFallback {
  /** @type {NumberedToken} */
  #latest;
  #startedAt = -Infinity;

  /** @param {string | undefined} token */
  constructor(token) {
    this.#latest = { value: token, serial: 0 };
    /**
     * The last accepted JWT, or else the first JWT. If the latest token is not a JWT, this is the
     * latest token, so there is no fallback from or to an access token.
     */
    this.accepted = this.#latest;
  }

  /**
   * Sets the latest token. A new token ends a fallback, because it may be accepted.
   * @param {string | undefined} token
   */
  replace(token) {
    if (token !== this.#latest.value) {
      this.#latest = { value: token, serial: this.#latest.serial + 1 };
      this.#startedAt = -Infinity;
      if (!isJwt(token) || !isJwt(this.accepted.value)) {
        this.accepted = this.#latest;
      }
    }
  }

  /** Returns the token for the next request. */
  presented() {
    const isActive = performance.now() - this.#startedAt < fallbackTimes.duration;
    return isActive ? this.accepted : this.#latest;
  }

  /**
   * Handles a success for `token`. A slow response does not displace a later token.
   * @param {NumberedToken} token
   */
  onAccepted(token) {
    if (token.serial > this.accepted.serial) {
      this.accepted = token;
    }
  }

  /**
   * Handles a 401 for `token`, or a 503 because its key is being fetched. Starts a fallback if
   * `token` is the latest JWT.
   * @param {string | undefined} token
   */
  onNotAccepted(token) {
    if (token === this.presented().value && token !== this.accepted.value) {
      this.#startedAt = performance.now();
    }
  }
}

/** @param {string} [token] */
function isJwt(token = "") {
  return findJwts(token)[0] === token;
}

module.exports = { fallbackTimes, JwtFallback };
