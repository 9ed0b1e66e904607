// Reads endpoints and credentials from options, or else from the CLI's environment variables.
//
// Editors, shells and CI systems add invisible byte order marks, line endings, spaces and quotes.
// They are stripped here in the same way as in the CLI.

import { readFileSync } from "node:fs";
import { BlockList, isIP } from "node:net";

import { SettingsError } from "./errors.js";
import { MARKER, secureContext } from "./pem.js";

const DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420";
const ACCESS_TOKEN = /oarkey1-[0-9A-Za-z-]*/g;
const TRUE = ["true", "1", "yes", "on", "t", "y"];
const FALSE = ["", "n", "no", "f", "false", "off", "0"];

/** @typedef {import("./index.js").ClientOptions} ClientOptions */
/** @typedef {{ readonly host: string, readonly port: number, readonly text: string }} Endpoint */
/** @typedef {Readonly<Record<string, string | undefined>>} Variables */

/**
 * @typedef {object} Source The inputs of `Settings`. The files may change while a program runs.
 * @property {readonly Endpoint[]} endpoints
 * @property {string} token A string that contains the access token. Ignored with `tokenFile`.
 * @property {string} tokenName The option, variable or file that supplied the token.
 * @property {string | undefined} tokenFile
 * @property {string | undefined} ca A file path, or inline PEM.
 * @property {string | undefined} cert
 * @property {string | undefined} key
 * @property {boolean} insecure
 * @property {string} switch The value of `OARLOCK_INSECURE`.
 */

/**
 * @typedef {object} Settings A snapshot of the endpoints and credentials that connections use.
 * @property {Source} source
 * @property {ReadonlyMap<string, Buffer>} contents The contents of the files, by path.
 * @property {readonly Endpoint[]} endpoints
 * @property {string | undefined} token
 * @property {boolean} insecure
 * @property {import("node:tls").SecureContext | undefined} tls
 */

const loopback = new BlockList();
loopback.addSubnet("127.0.0.0", 8, "ipv4");
loopback.addAddress("::1", "ipv6");

/** In an object so that tests can make a local server count as remote. */
export const addresses = {
  /**
   * Returns whether an address is a loopback address.
   * @param {string} address An IP address.
   */
  isLoopback(address) {
    const bare = address.split("%")[0] ?? "";
    const family = isIP(bare);
    return family !== 0 && loopback.check(bare, family === 4 ? "ipv4" : "ipv6");
  },
};

/**
 * Returns whether a connection to another host would expose the access token in plaintext.
 * @param {Settings} settings
 */
export function wouldLeak(settings) {
  return settings.token !== undefined && settings.tls === undefined && !settings.insecure;
}

/**
 * Strips byte order marks, whitespace and one pair of quotes from around a value.
 * @param {string} text
 */
export function clean(text) {
  // `trim` also removes byte order marks.
  const trimmed = text.trim();
  const quoted = /^(["'])([^]*)\1$/.exec(trimmed);
  return quoted?.[2] === undefined ? trimmed : quoted[2].trim();
}

/**
 * Loads and validates the settings from options and environment variables.
 * @param {ClientOptions} options
 * @param {Variables} variables
 * @returns {Settings}
 */
export function readSettings(options, variables) {
  const texts = endpointTexts(
    options.endpoints ?? (clean(variables.OARLOCK_ENDPOINTS ?? "") || DEFAULT_ENDPOINTS),
  );
  const ca = chosen(options.ca, "ca", variables.OARLOCK_CA);
  const cert = chosen(options.cert, "cert", variables.OARLOCK_CERT);
  const key = chosen(options.key, "key", variables.OARLOCK_KEY);
  if ((cert === undefined) !== (key === undefined)) {
    throw new SettingsError("a client certificate needs both: cert and key");
  }
  const isSecure = texts.some((text) => /^https:/i.test(text));
  if (ca === undefined && (isSecure || cert !== undefined)) {
    throw new SettingsError("name the authority of the nodes' certificates: ca, or OARLOCK_CA");
  }
  const { insecure = false } = options;
  if (typeof insecure !== "boolean") {
    throw new TypeError("insecure is true or false");
  }
  const source = {
    endpoints: [...new Map(texts.map(endpoint).map((one) => [one.text, one])).values()],
    ...tokenSource(options.token, variables),
    ca,
    cert,
    key,
    insecure,
    switch: clean(variables.OARLOCK_INSECURE ?? "").toLowerCase(),
  };
  const files = [source.tokenFile, ca, cert, key].filter((path) => path && !path.includes(MARKER));
  return settingsOf(source, new Map(files.map((path = "") => [path, read(path)])));
}

/**
 * Builds and validates the settings for the given file contents.
 * @param {Source} source
 * @param {ReadonlyMap<string, Buffer>} contents
 * @returns {Settings}
 */
export function settingsOf(source, contents) {
  const { endpoints, tokenFile, ca, cert, key, insecure } = source;
  // CI systems store certificates in variables, so a setting may contain inline PEM.
  const text = (/** @type {string} */ given) => ({
    shown: given.includes(MARKER) ? "the text" : given,
    text: plain(contents.get(given) ?? Buffer.from(given)),
  });
  const token = accessToken(tokenFile ? text(tokenFile).text : source.token, source.tokenName);
  if (token !== undefined && !insecure && ![...TRUE, ...FALSE].includes(source.switch)) {
    const said = JSON.stringify(source.switch);
    throw new SettingsError(`OARLOCK_INSECURE is true or false, not ${said}`);
  }
  return {
    source,
    contents,
    endpoints,
    token,
    insecure: insecure || TRUE.includes(source.switch),
    tls: ca === undefined ? undefined : secureContext(
      text(ca),
      cert === undefined ? undefined : text(cert),
      key === undefined ? undefined : text(key),
    ),
  };
}

/**
 * @param {unknown} option
 * @param {string} name
 * @param {string | undefined} variable
 */
function chosen(option, name, variable) {
  if (option === undefined) {
    return clean(variable ?? "") || undefined;
  }
  if (typeof option !== "string") {
    throw new TypeError(`${name} is a text: the name of a file, or a certificate or key in PEM`);
  }
  const text = clean(option);
  if (text === "") {
    throw new SettingsError(`${name} is empty; leave it out to use OARLOCK_${name.toUpperCase()}`);
  }
  return text;
}

/** @param {string | Iterable<string>} given */
function endpointTexts(given) {
  const all = typeof given === "string" ? [given] : [...given];
  for (const one of all) {
    if (typeof one !== "string") {
      throw new TypeError(`an endpoint is a text such as "host:7400", not ${JSON.stringify(one)}`);
    }
  }
  // The whole list may be quoted, and so may each entry.
  const parts = all.flatMap((one) => one.split(/[,\s]/));
  const texts = parts.map((part) => part.replace(/^["']+|["']+$/g, "")).filter(Boolean);
  if (texts.length === 0) {
    throw new SettingsError("endpoints is empty; name a node as host:port");
  }
  return texts;
}

/**
 * @param {string} text
 * @returns {Endpoint}
 */
function endpoint(text) {
  // Keep a user name and password out of the error message.
  const visible = text.slice(text.lastIndexOf("@") + 1);
  const address = text.replace(/^https?:\/\//i, "").replace(/\/+$/, "");
  const [, bracketed, plain, digits] = /^(?:\[([^[\]]+)\]|([^:[\]]+)):(\d+)$/.exec(address) ?? [];
  const host = bracketed ?? plain;
  const port = Number(digits);
  if (host === undefined || !(port > 0 && port < 65536)) {
    throw new SettingsError(
      `\`${visible}\` is no endpoint; write host:port, such as 127.0.0.1:7400`,
    );
  }
  if (/[/?#@]/.test(host)) {
    throw new SettingsError(
      `\`${visible}\` is no endpoint; write host:port without a path or user`,
    );
  }
  return { host, port, text: host.includes(":") ? `[${host}]:${port}` : `${host}:${port}` };
}

/**
 * @param {unknown} given
 * @param {Variables} variables
 */
function tokenSource(given, variables) {
  if (given !== undefined) {
    if (typeof given !== "string") {
      throw new TypeError("token is a text");
    }
    if (clean(given) === "") {
      throw new SettingsError("token is empty; leave it out to use OARLOCK_ACCESS_TOKEN");
    }
    return { token: given, tokenName: "token", tokenFile: undefined };
  }
  const path = clean(variables.OARLOCK_TOKEN_FILE ?? "") || undefined;
  return {
    token: clean(variables.OARLOCK_ACCESS_TOKEN ?? ""),
    tokenName: path ? `the file ${path}` : "OARLOCK_ACCESS_TOKEN",
    tokenFile: path,
  };
}

/**
 * @param {string} text
 * @param {string} name
 */
function accessToken(text, name) {
  if (clean(text) === "") {
    // An empty file is not an error: the cluster may not have any tokens yet.
    return undefined;
  }
  // A file may contain other lines, and any kind of quotes around the token.
  const [token, ...others] = new Set(text.match(ACCESS_TOKEN) ?? [clean(text)]);
  if (token === undefined || others.length > 0 || !/^[!-~]+$/.test(token)) {
    throw new SettingsError(`${name} is not one access token: that is one word, \`oarkey1-…\``);
  }
  return token;
}

/** @param {string} path */
function read(path) {
  if (path.search(ACCESS_TOKEN) >= 0) {
    throw new SettingsError(
      "OARLOCK_TOKEN_FILE names a file; put a token into OARLOCK_ACCESS_TOKEN",
    );
  }
  try {
    return readFileSync(path);
  } catch (error) {
    throw new SettingsError(`read ${path}: ${/** @type {Error} */ (error).message}`);
  }
}

/**
 * Decodes ASCII content from UTF-8 or UTF-16.
 * @param {Buffer} data
 */
function plain(data) {
  const isWide = data.length >= 2 && ["fffe", "feff"].includes(data.toString("hex", 0, 2));
  // UTF-16 pads each ASCII character with a zero byte.
  return data.toString(isWide ? "latin1" : "utf8", isWide ? 2 : 0).replaceAll("\0", "");
}
