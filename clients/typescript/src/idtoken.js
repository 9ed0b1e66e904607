// Fetches the ID token (a JWT) of a GitHub Actions job, and refreshes it.
//
// GitHub's ID tokens last five minutes, which is less than many deployments. A new one is therefore
// fetched after half of that time. Only the first token is waited for, so an issuer that is down or
// hangs cannot delay a renewal. The cluster accepts an expired token for leases and waits that
// already exist. Refreshing does not keep the process alive.

"use strict";

const { createAgent } = require("./agent.js");
const { clearTimeout, http, https, performance, setTimeout, tls } = require("./builtins.js");
const { once } = require("./builtins.js").events;

const { sleep } = require("./clock.js");
const { SettingsError, Unreachable } = require("./errors.js");
const { lookupOption } = require("./lookup.js");
const { warn } = require("./warn.js");

/** @typedef {import("./settings.js").IdTokenRequest} IdTokenRequest */

/** Milliseconds for one request, from connecting to the end of the response. */
const FETCH_TIMEOUT = 5_000;
const RESPONSE_BYTES_MAX = 64 * 1024;
/**
 * Bounds of the exponential backoff after a failed fetch, in milliseconds. A fetch that hangs and the
 * longest backoff together take less than 10 s, which bounds the recovery from an issuer's outage.
 */
const BACKOFF_MIN = 250;
const BACKOFF_MAX = 4_000;
/** Limits of the retries for the first token: their number, and milliseconds. */
const FIRST_ATTEMPTS_MAX = 5;
const FIRST_RETRIES_FOR = 12_000;
/** Bounds of the milliseconds between two refreshes, whatever lifetime a token claims. */
const REFRESH_MIN = 500;
const REFRESH_MAX = 3_600_000;
/** The lifetime that is assumed for a token without `exp` or `iat`, in milliseconds. */
const DEFAULT_LIFETIME = 60_000;

const FAILED = "cannot get an ID token from GitHub Actions";

/**
 * The refreshers of this process. A program that creates a client per task shares one token.
 * @type {Map<string, IdTokenRefresher>}
 */
const refreshers = new Map();

class IdTokenRefresher {
  #request;
  /** Aborted to end the wait for the next refresh. Each token has its own. */
  #wake = new AbortController();
  /** @type {Promise<void> | undefined} */
  #first;
  /** @type {import("node:tls").SecureContext | undefined} */
  #tls;
  /** The reason why the last fetch failed, if it did. */
  error = "";
  /**
   * The latest token.
   * @type {string | undefined}
   */
  token;

  /** @param {IdTokenRequest} request */
  constructor(request) {
    this.#request = request;
  }

  /**
   * Returns the refresher for a request.
   * @param {IdTokenRequest} request
   */
  static of(request) {
    const key = JSON.stringify(request);
    const refresher = refreshers.get(key) ?? new IdTokenRefresher(request);
    refreshers.set(key, refresher);
    return refresher;
  }

  /** Reports that the cluster has rejected a token as expired, as after a key rotation. */
  refreshEarly() {
    this.#wake.abort();
  }

  /**
   * Resolves once there is a token, or rejects with the reason why there is none.
   * @param {number} limit Milliseconds.
   * @param {AbortSignal} [signal]
   */
  async waitForToken(limit, signal) {
    if (this.token !== undefined) {
      return;
    }
    this.#first ??= this.#start().finally(() => {
      this.#first = undefined;
    });
    const done = new AbortController();
    const giveUp = () => done.abort();
    signal?.addEventListener("abort", giveUp, { once: true });
    try {
      const timeout = sleep(Math.min(limit, REFRESH_MAX), { signal: done.signal });
      await Promise.race([this.#first, timeout]);
    } finally {
      signal?.removeEventListener("abort", giveUp);
      giveUp();
    }
    signal?.throwIfAborted();
    if (this.token === undefined) {
      throw new Unreachable(this.error || `${FAILED}: no response in time`);
    }
  }

  /** Fetches the first token, and starts the refreshes. */
  async #start() {
    const ends = performance.now() + FIRST_RETRIES_FOR;
    for (let attempt = 1, backoff = BACKOFF_MIN;; attempt += 1, backoff *= 2) {
      try {
        this.#refresh(await this.#fetch());
        return;
      } catch (error) {
        const isLast = attempt === FIRST_ATTEMPTS_MAX || performance.now() + backoff > ends;
        if (isLast || error instanceof SettingsError) {
          throw error;
        }
        await sleep(backoff, { ref: false });
      }
    }
  }

  /** @param {number} delay */
  async #refresh(delay) {
    let backoff = BACKOFF_MIN;
    let pause = REFRESH_MIN;
    for (;;) {
      await sleep(Math.min(delay, pause), { ref: false });
      const { signal } = this.#wake;
      await (delay > pause && sleep(delay - pause, { signal, ref: false }));
      try {
        delay = await this.#fetch();
        backoff = BACKOFF_MIN;
        // If the cluster rejects the new tokens too, the issuer must not be flooded.
        pause = signal.aborted ? BACKOFF_MAX : REFRESH_MIN;
      } catch {
        if (backoff === BACKOFF_MIN) {
          warn(`${this.error}; continuing with the previous one`);
        }
        delay = pause = backoff;
        backoff = Math.min(2 * backoff, BACKOFF_MAX);
      }
    }
  }

  /**
   * Stores a new token, and returns the milliseconds until it should be refreshed. Throws
   * `SettingsError` if a retry is unlikely to help, and `Unreachable` otherwise.
   */
  async #fetch() {
    const { status, body, failure } = await this.#exchange();
    const found = parse(body);
    if (found !== undefined) {
      this.token = found.token;
      this.#wake = new AbortController();
      this.error = "";
      return Math.min(Math.max(found.lifetime / 2, REFRESH_MIN), REFRESH_MAX);
    }
    this.error = `${FAILED}: ${failure ?? describe(status)}`;
    const isPermanent = status >= 300 && status < 500 && status !== 408 && status !== 429;
    throw new (isPermanent ? SettingsError : Unreachable)(this.error);
  }

  /**
   * Returns the status and a successful body, or why there was no complete response.
   * @returns {Promise<{ status: number, body: string, failure?: string }>}
   */
  async #exchange() {
    const { endpoint, path, token, ca, proxy } = this.#request;
    const stop = new AbortController();
    const timer = setTimeout(() => stop.abort(), FETCH_TIMEOUT).unref();
    try {
      this.#tls ??= ca === undefined ? undefined : tls.createSecureContext({ ca });
      const options = {
        host: endpoint.host,
        port: endpoint.port,
        path,
        headers: {
          Accept: "application/json",
          Authorization: `Bearer ${token}`,
          "User-Agent": "oarlock-js",
        },
        agent: createAgent({ tls: this.#tls, source: { proxy } }, endpoint, false),
        lookup: lookupOption((host) => host.findAddress().then(() => host.resolve())),
        signal: stop.signal,
        tunnelOptions: { isBackground: true, signal: stop.signal },
      };
      const sent = (this.#tls ? https : http).get(options);
      // Errors surface in `once`, and in the loop that reads the body.
      sent.on("error", () => {}).on("socket", (socket) => socket.on("error", () => {}).unref());
      const [response] = await once(sent, "response", { signal: stop.signal });
      let body = "";
      for await (const part of response.statusCode < 300 ? response.setEncoding("utf8") : []) {
        body += part;
        if (body.length > RESPONSE_BYTES_MAX) {
          throw new Error(`the response is larger than ${RESPONSE_BYTES_MAX} bytes`);
        }
      }
      return { status: response.statusCode, body };
    } catch (error) {
      const { message, code } = /** @type {Error & { code?: string }} */ (error);
      const late = `no response within ${FETCH_TIMEOUT / 1000} s`;
      return { status: 0, body: "", failure: stop.signal.aborted ? late : message || String(code) };
    } finally {
      clearTimeout(timer);
      stop.abort();
    }
  }
}

/**
 * Describes a response without a token. Its body is omitted, since it may quote secrets.
 * @param {number} status
 */
function describe(status) {
  if (status < 300) {
    return "the response contains no JWT";
  }
  if (status < 400) {
    return `status ${status}; redirects are not followed`;
  }
  const advice = "; check that the job is still running, and has `permissions: id-token: write`";
  return `status ${status}${status === 401 || status === 403 ? advice : ""}`;
}

/**
 * Returns the token and its lifetime, `exp - iat`, so that the wall clock does not matter.
 * @param {string} body
 */
function parse(body) {
  try {
    const { value } = JSON.parse(body.trim());
    const [token = "", payload = ""] = /^[\w-]+\.([\w-]+)\.[\w-]*$/.exec(value.trim()) ?? [];
    const { exp, iat } = JSON.parse(Buffer.from(payload, "base64url").toString());
    return { token, lifetime: exp - iat >= 0 ? (exp - iat) * 1000 : DEFAULT_LIFETIME };
  } catch {
    return undefined;
  }
}

module.exports = { BACKOFF_MAX, FETCH_TIMEOUT, IdTokenRefresher };
