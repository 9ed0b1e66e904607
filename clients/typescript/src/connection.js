// HTTP requests to one node, and what its failures mean. Knows nothing of locks.

import { lookup } from "node:dns";
import * as http from "node:http";
import * as https from "node:https";

import { Access } from "./access.js";
import { SettingsError } from "./errors.js";
import { CALLS_MOST } from "./room.js";
import { addresses, wouldLeak } from "./settings.js";

/** @typedef {import("./settings.js").Endpoint} Endpoint */
/** @typedef {import("./settings.js").Settings} Settings */
/** @typedef {import("./requests.js").Request} Request */

/** Nodes close a connection that is idle for 75 s. */
const IDLE_MAX = 60_000;
/** Largest answer that is read; a page of a listing is far below it. */
const ANSWER_BYTES_MAX = 16 * 1024 * 1024;
/** How long a node may take to end a stream whose last event was read. */
const STREAM_END_MAX = 1_000;

/** What TLS says of a certificate that the node refuses, and what to do. */
const REFUSED_CERTIFICATES = {
  "certificate revoked": "the client certificate was revoked: use another one",
  "certificate expired":
    "the client certificate is not valid now: renew it, or set the clock of this machine",
  "certificate required": "the node asks for a client certificate: set cert and key",
  "unknown ca": "the client certificate is of an authority that the node does not trust",
  "bad certificate": "the node refuses the client certificate; its log says why",
  "certificate unknown": "the node refuses the client certificate; its log says why",
};

/** @typedef {Error & { code?: string, rawPacket?: Buffer, errors?: Error[] }} Trouble */

/**
 * Returns what to do if the node refused the certificate of this client. With TLS 1.3 a client
 * learns it when it reads the first answer, and not in the handshake.
 * @param {Trouble} error
 */
export function refusedCertificate(error) {
  const alert = /alert (.*)/.exec(tlsReason(error) ?? "")?.[1];
  return Object.entries(REFUSED_CERTIFICATES).find(([words]) => words === alert)?.[1];
}

/**
 * Returns the words of OpenSSL for an error, out of a line with names and places of its source.
 * @param {Trouble} error
 */
function tlsReason({ message }) {
  return /:SSL routines:[^:]*:([^:]+)/.exec(message)?.[1];
}

/**
 * Returns whether the certificate of a node is not good for this client.
 * @param {Trouble} error
 */
export function isDistrusted({ code = "" }) {
  return /CERT|SIGNATURE|ISSUER/.test(code);
}

/**
 * Returns why there is no answer, and what may help.
 * @param {Trouble} error
 * @param {Settings} settings
 * @param {boolean} isSent
 * @returns {string}
 */
export function explained(error, settings, isSent) {
  const { code = "", errors = [] } = error;
  if (code.startsWith("HPE_")) {
    // A node that expects TLS answers a request in clear text with an alert.
    return error.rawPacket?.[0] === 0x15
      ? "it speaks TLS; name the authority of its certificate (ca, OARLOCK_CA)"
      : "the answer is no HTTP";
  }
  // A name with several addresses fails with one error for each of them.
  const all = errors.map((one) => one.message).join("; ");
  const reason = tlsReason(error) ?? (error.message || all || code);
  if (settings.tls === undefined || isSent) {
    return reason;
  }
  if (code === "ECONNRESET" || tlsReason(error) !== undefined) {
    return `no TLS connection: ${reason}; does the node have a certificate?`;
  }
  return isDistrusted(error)
    ? `the certificate is not good: ${reason}; is \`ca\` its authority?`
    : reason;
}

/**
 * Addresses of an endpoint. A name may stand for several nodes: the one that failed last is tried
 * last.
 */
class Addresses {
  /**
   * Those that failed, the latest last.
   * @type {string[]}
   */
  #failed = [];
  /** Whether the name has more than one. */
  areSeveral = false;

  /**
   * Returns what a name leads to in the order in which it is tried.
   * @param {import("node:dns").LookupAddress[]} found
   */
  inOrder(found) {
    const known = new Set(found.map(({ address }) => address));
    this.areSeveral = known.size > 1;
    this.#failed = this.#failed.filter((address) => known.has(address));
    const rank = (/** @type {{ address: string }} */ one) => this.#failed.indexOf(one.address);
    return [...found].sort((one, other) => rank(one) - rank(other));
  }

  /** @param {string} address */
  avoid(address) {
    this.#failed = [...this.#failed.filter((it) => it !== address), address];
  }
}

/** Connections to the nodes, kept for later requests. */
export class Connections {
  #agent;
  /** With which certificates the connections of the agent are made. */
  #tls;
  /** @type {Map<Endpoint, Addresses>} */
  #known;

  /** @param {Settings} settings */
  constructor(settings) {
    this.access = new Access(settings);
    this.#known = new Map(settings.endpoints.map((endpoint) => [endpoint, new Addresses()]));
    this.#tls = settings.tls;
    this.#agent = agentOf(settings);
  }

  /** The settings that count now. */
  get settings() {
    const { settings } = this.access;
    if (this.#tls !== settings.tls) {
      // The idle ones end, and those that are in use do afterwards.
      this.#agent.maxFreeSockets = 0;
      Object.values(this.#agent.freeSockets).flat().forEach((socket) => socket?.destroy());
      this.#tls = settings.tls;
      this.#agent = agentOf(settings);
    }
    return settings;
  }

  /**
   * Sends a request. The caller listens to its events.
   * @param {Endpoint} endpoint
   * @param {Request} request
   * @param {object} how
   * @param {string} how.accept
   * @param {boolean} how.isBackground Does not keep the process alive.
   * @param {boolean} how.isFresh Takes a new connection.
   * @param {boolean} [how.isUpgrade] Asks for a connection for many calls.
   * @param {(address: string) => void} how.goesTo Hears to which address of a name it goes.
   * @returns {http.ClientRequest}
   */
  send(endpoint, request, { accept, isBackground, isFresh, isUpgrade, goesTo }) {
    const { settings } = this;
    if (wouldLeak(settings) && isAddress(endpoint.host) && !addresses.isLoopback(endpoint.host)) {
      throw leak(endpoint);
    }
    const body = request.body === undefined ? "" : JSON.stringify(request.body);
    /** @type {http.OutgoingHttpHeaders} */
    const headers = {
      Accept: accept,
      ...(isUpgrade ? { Connection: "upgrade", Upgrade: "oarlock-calls" } : {}),
    };
    if (settings.token !== undefined) {
      headers.Authorization = `Bearer ${settings.token}`;
    }
    if (body !== "" || request.method !== "GET") {
      headers["Content-Type"] = "application/json";
      headers["Content-Length"] = Buffer.byteLength(body);
    }
    /** @type {https.RequestOptions & import("node:tls").ConnectionOptions} */
    const options = {
      host: endpoint.host,
      port: endpoint.port,
      method: request.method,
      path: request.path,
      headers,
      agent: isFresh ? false : this.#agent,
      secureContext: settings.tls,
      lookup: this.#resolver(endpoint, goesTo),
    };
    const sent = settings.tls ? https.request(options) : http.request(options);
    sent.on("socket", (socket) => {
      if (isBackground) {
        socket.unref();
      }
      // The first address of a name may have refused.
      const connected = () => goesTo(socket.remoteAddress ?? "");
      socket.connecting ? socket.once("connect", connected) : connected();
    });
    sent.end(body);
    return sent;
  }

  /**
   * Lets later requests go to another address, if the name has one.
   * @param {Endpoint} endpoint
   * @param {string} address
   */
  avoid(endpoint, address) {
    const known = this.#known.get(endpoint);
    known?.avoid(address);
    const idle = known?.areSeveral ? Object.values(this.#agent.freeSockets).flat() : [];
    for (const socket of idle) {
      if (socket?.remoteAddress === address && socket.remotePort === endpoint.port) {
        socket.destroy();
      }
    }
  }

  /**
   * Returns a resolver that fails if the access token would go to another machine in clear text.
   * @param {Endpoint} endpoint
   * @param {(address: string) => void} goesTo
   * @returns {import("node:net").LookupFunction}
   */
  #resolver(endpoint, goesTo) {
    return (name, options, done) => {
      lookup(name, { ...options, all: true }, (error, found) => {
        if (error) {
          return done(error, "", 0);
        }
        const isHere = found.every(({ address }) => addresses.isLoopback(address));
        if (wouldLeak(this.settings) && !isHere) {
          return done(leak(endpoint), "", 0);
        }
        const ordered = this.#known.get(endpoint)?.inOrder(found) ?? found;
        const { address = "", family = 0 } = ordered[0] ?? {};
        goesTo(address);
        if ("all" in options && options.all) {
          return /** @type {Function} */ (done)(null, ordered);
        }
        done(null, address, family);
      });
    };
  }
}

/** @param {Settings} settings */
function agentOf({ tls }) {
  /** @type {https.AgentOptions} */
  const options = {
    keepAlive: true,
    // Answers come in bursts, and the next calls need their connections again.
    maxFreeSockets: CALLS_MOST,
    timeout: IDLE_MAX,
    scheduling: "lifo",
  };
  return tls ? new https.Agent({ ...options, secureContext: tls }) : new http.Agent(options);
}

/** @param {string} host */
function isAddress(host) {
  return /^[\d.]+$/.test(host) || host.includes(":");
}

/** @param {Endpoint} endpoint */
function leak(endpoint) {
  return new SettingsError(
    `${endpoint.text} is another machine, and nothing encrypts the way there: the access token ` +
      "was not sent. Name the authority of the nodes' certificates (ca, OARLOCK_CA), or say that " +
      "the network is private (insecure: true, OARLOCK_INSECURE)",
  );
}

/**
 * Returns the whole body of an answer.
 * @param {http.IncomingMessage} response
 */
export async function readAll(response) {
  const parts = [];
  let size = 0;
  for await (const part of response) {
    parts.push(part);
    size += part.length;
    if (size > ANSWER_BYTES_MAX) {
      throw new Error(`the answer is longer than ${ANSWER_BYTES_MAX} bytes`);
    }
  }
  return Buffer.concat(parts).toString("utf8");
}

/**
 * Reads server-sent events. The generator returns when the stream ends.
 * @param {http.IncomingMessage} response
 * @param {() => void} alive Called with each part, also with comments.
 * @returns {AsyncGenerator<{ kind: string, data: string }, void, undefined>}
 */
export async function* readEvents(response, alive) {
  let rest = "";
  response.setEncoding("utf8");
  // Without `destroyOnReturn` a stream that was read to its last event leaves its connection whole.
  for await (const part of response.iterator({ destroyOnReturn: false })) {
    alive();
    const frames = (rest + part).replaceAll("\r\n", "\n").split("\n\n");
    rest = frames.pop() ?? "";
    if (rest.length > ANSWER_BYTES_MAX) {
      throw new Error("an event does not end");
    }
    for (const frame of frames) {
      const fields = new Map([["event", "message"]]);
      for (const line of frame.split("\n")) {
        const [, name = "", value = ""] = /^([^:]*):? ?(.*)$/.exec(line) ?? [];
        const before = name === "data" ? fields.get(name) : undefined;
        fields.set(name, before === undefined ? value : `${before}\n${value}`);
      }
      const data = fields.get("data");
      if (data !== undefined) {
        yield { kind: fields.get("event") ?? "", data };
      }
    }
  }
}

/**
 * Lets a stream end whose last event was read, so that its connection can be used again.
 * @param {http.IncomingMessage} response
 */
export function leave(response) {
  response.socket.unref();
  const late = setTimeout(() => response.destroy(), STREAM_END_MAX).unref();
  response.once("close", () => clearTimeout(late));
  // Nothing of what follows is needed.
  response.on("error", () => {});
  response.resume();
}
