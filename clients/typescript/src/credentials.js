// Reloads the access token and the certificates when their files change, so that both can be
// rotated while a program runs.

"use strict";

const { performance } = require("./builtins.js");
const { readFile, stat } = require("./builtins.js").fsPromises;

const { sleep } = require("./clock.js");
const { IdTokenRefresher } = require("./idtoken.js");
const { JwtFallback } = require("./jwtfallback.js");
const { settingsOf } = require("./settings.js");
const { warn } = require("./warn.js");

/** @typedef {import("./settings.js").Settings} Settings */

/** Durations in milliseconds. They are in an object so that tests can shorten them. */
const reloadTimes = {
  /** While requests are being sent, the files are reloaded at this interval, as on the nodes. */
  interval: 5_000,
  /** The longest time for which a hung file system can delay a call. */
  waitMax: 2_000,
};

/** Holds the current settings and reloads their files. */
class CredentialReloader {
  #readAt = performance.now();
  /** The latest reload. Reloads are chained, so they never overlap. */
  #reload = Promise.resolve();
  /** The settings as they were read. */
  #loaded;
  #settings;

  /** @param {Settings} settings */
  constructor(settings) {
    this.#loaded = this.#settings = settings;
    const request = settings.source.idToken;
    /** Supplies the token if there is an audience. */
    this.idToken = request && IdTokenRefresher.of(request);
    /** Not shared like `idToken`, because a response from one cluster must not affect another. */
    this.tokens = new JwtFallback(this.idToken?.token ?? settings.token);
  }

  /** The token to present. */
  get token() {
    this.tokens.replace(this.idToken?.token ?? this.#loaded.token);
    return this.tokens.presented();
  }

  /** The current settings, with the token to present. Each change creates a new object. */
  get settings() {
    const token = this.token.value;
    if (token !== this.#settings.token) {
      this.#settings = { ...this.#loaded, token };
    }
    return this.#settings;
  }

  /** Starts a reload in the background if the last one is older than the reload interval. */
  reloadIfDue() {
    if (performance.now() - this.#readAt > reloadTimes.interval) {
      this.#read();
    }
  }

  /**
   * Reloads the files, and returns whether the current settings now differ from `used`.
   * @param {Settings} used
   */
  async hasChanged(used) {
    if (this.settings === used) {
      await Promise.race([this.#read(), sleep(reloadTimes.waitMax, { ref: false })]);
    }
    return this.settings !== used;
  }

  /**
   * Switches to the last accepted JWT, if it differs, because `used` was not accepted.
   * Returns whether the current settings now differ from `used`.
   * @param {Settings} used
   */
  fallBack(used) {
    this.tokens.onNotAccepted(used.token);
    return this.settings !== used;
  }

  /** @param {Settings} found The result of a reload. */
  #adopt(found) {
    if (found !== this.#loaded) {
      this.#loaded = found;
      this.#settings = { ...found, token: this.token.value };
    }
  }

  /** Reloads the files. Resolves when their current content is in effect. */
  #read() {
    this.#readAt = performance.now();
    this.#reload = this.#reload.then(async () => {
      try {
        this.#adopt(await reloaded(this.#loaded));
      } catch (error) {
        const { message } = /** @type {Error} */ (error);
        warn(`cannot reload the credentials, so the previous ones stay in use: ${message}`);
      }
    });
    return this.#reload;
  }
}

/**
 * Returns the settings for the current content of the files, or `last` if nothing changed.
 * @param {Settings} last
 * @returns {Promise<Settings>}
 */
async function reloaded(last) {
  const contents = new Map(last.contents);
  for (const path of contents.keys()) {
    // A pipe or a temporarily missing file keeps its previous content.
    const isFile = await stat(path).then((found) => found.isFile(), () => false);
    if (isFile) {
      contents.set(path, await readFile(path));
    }
  }
  if ([...contents].every(([path, data]) => last.contents.get(path)?.equals(data))) {
    return last;
  }
  const found = settingsOf(last.source, contents);
  // A file is briefly empty while it is being rewritten.
  const isEmptied = found.token === undefined && last.token !== undefined;
  return isEmptied && last.source.tokenFile !== undefined ? last : found;
}

module.exports = { CredentialReloader, reloadTimes };
