// HTTP connections to the nodes, and the classification of transport errors. No lock logic.

import { lookup } from "node:dns";
import * as http from "node:http";
import * as https from "node:https";

import { CredentialReloader } from "./credentials.js";
import { SettingsError } from "./errors.js";
import { CALLS_MAX } from "./limiter.js";
import { addresses, wouldLeak } from "./settings.js";

/** @typedef {import("./settings.js").Endpoint} Endpoint */
/** @typedef {import("./settings.js").Settings} Settings */
/** @typedef {import("./requests.js").Request} Request */

/** Pooled connections are discarded before the 75 s after which a node closes them. */
const IDLE_MAX = 60_000;
/** Maximum size of a response. A page of a lock listing is much smaller. */
const RESPONSE_BYTES_MAX = 16 * 1024 * 1024;
/** Milliseconds within which a node must end a stream after its final event. */
const STREAM_END_MAX = 1_000;

/** The TLS alerts for a rejected client certificate, with advice for each. */
const CERTIFICATE_ADVICE = {
  "certificate revoked": "the client certificate was revoked: use another one",
  "certificate expired":
    "the client certificate is not valid now: renew it, or set the clock of this machine",
  "certificate required": "the node asks for a client certificate: set cert and key",
  "unknown ca": "the client certificate is of an authority that the node does not trust",
  "bad certificate": "the node refuses the client certificate; its log says why",
  "certificate unknown": "the node refuses the client certificate; its log says why",
};

/** @typedef {Error & { code?: string, rawPacket?: Buffer, errors?: Error[] }} TransportError */

/**
 * Returns advice for the user if the error means that the client certificate was rejected. With TLS
 * 1.3, the client sees the rejection on its first read, after the handshake.
 * @param {TransportError} error
 */
export function certificateAdvice(error) {
  const alert = /alert (.*)/.exec(tlsReason(error) ?? "")?.[1];
  return Object.entries(CERTIFICATE_ADVICE).find(([words]) => words === alert)?.[1];
}

/**
 * Extracts the reason from an OpenSSL error message, which also lists source locations.
 * @param {TransportError} error
 */
function tlsReason({ message }) {
  return /:SSL routines:[^:]*:([^:]+)/.exec(message)?.[1];
}

/**
 * Returns whether this client rejected the certificate of the node.
 * @param {TransportError} error
 */
export function isDistrusted({ code = "" }) {
  return /CERT|SIGNATURE|ISSUER/.test(code);
}

/**
 * Describes a transport error for the user, with a hint where one is known.
 * @param {TransportError} error
 * @param {Settings} settings
 * @param {boolean} isSent
 * @returns {string}
 */
export function describeError(error, settings, isSent) {
  const { code = "", errors = [] } = error;
  if (code.startsWith("HPE_")) {
    // A TLS server responds to a plaintext request with an alert.
    return error.rawPacket?.[0] === 0x15
      ? "it speaks TLS; name the authority of its certificate (ca, OARLOCK_CA)"
      : "the answer is no HTTP";
  }
  // A host name with multiple addresses fails with one error per address.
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
 * The failure history of an endpoint's addresses. One host name may resolve to multiple nodes, and
 * the most recently failed address is tried last.
 */
class Addresses {
  /**
   * Addresses that failed, oldest failure first.
   * @type {string[]}
   */
  #failed = [];
  /** Whether the host name resolves to more than one address. */
  areSeveral = false;

  /**
   * Sorts resolved addresses into the order in which to try them.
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

/** Opens connections to the nodes and pools them for reuse. */
export class Connections {
  #agent;
  /** The TLS context of the agent's connections. */
  #tls;
  /** @type {Map<Endpoint, Addresses>} */
  #known;

  /** @param {Settings} settings */
  constructor(settings) {
    this.credentials = new CredentialReloader(settings);
    this.#known = new Map(settings.endpoints.map((endpoint) => [endpoint, new Addresses()]));
    this.#tls = settings.tls;
    this.#agent = agentOf(settings);
  }

  /** The current settings. Replaces the agent if the certificates have changed. */
  get settings() {
    const { settings } = this.credentials;
    if (this.#tls !== settings.tls) {
      // Close idle connections now, and busy ones when their request completes.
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
   * @param {boolean} how.isFresh Opens a new connection.
   * @param {boolean} [how.isUpgrade] Requests an upgrade to a pipelined connection.
   * @param {(address: string) => void} how.onAddress Receives the IP address of the node.
   * @returns {http.ClientRequest}
   */
  send(endpoint, request, { accept, isBackground, isFresh, isUpgrade, onAddress }) {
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
      lookup: this.#resolver(endpoint, onAddress),
    };
    const sent = settings.tls ? https.request(options) : http.request(options);
    sent.on("socket", (socket) => {
      if (isBackground) {
        socket.unref();
      }
      // This may differ from the first resolved address, if that refused the connection.
      const connected = () => onAddress(socket.remoteAddress ?? "");
      socket.connecting ? socket.once("connect", connected) : connected();
    });
    sent.end(body);
    return sent;
  }

  /**
   * Records a failure, so that later requests prefer another address of the host name.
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
   * Returns a resolver that fails if the access token would be sent in plaintext to another host.
   * @param {Endpoint} endpoint
   * @param {(address: string) => void} onAddress
   * @returns {import("node:net").LookupFunction}
   */
  #resolver(endpoint, onAddress) {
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
        onAddress(address);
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
    // Responses arrive in bursts, and the next requests need the connections again.
    maxFreeSockets: CALLS_MAX,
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
 * Reads the whole body of a response.
 * @param {http.IncomingMessage} response
 */
export async function readAll(response) {
  const parts = [];
  let size = 0;
  for await (const part of response) {
    parts.push(part);
    size += part.length;
    if (size > RESPONSE_BYTES_MAX) {
      throw new Error(`the answer is longer than ${RESPONSE_BYTES_MAX} bytes`);
    }
  }
  return Buffer.concat(parts).toString("utf8");
}

/**
 * Reads server-sent events. The generator returns when the stream ends.
 * @param {http.IncomingMessage} response
 * @param {() => void} alive Called whenever data arrives, including comments.
 * @returns {AsyncGenerator<{ kind: string, data: string }, void, undefined>}
 */
export async function* readEvents(response, alive) {
  let rest = "";
  response.setEncoding("utf8");
  // Do not destroy the stream after its final event, so that the connection can be reused.
  for await (const part of response.iterator({ destroyOnReturn: false })) {
    alive();
    const frames = (rest + part).replaceAll("\r\n", "\n").split("\n\n");
    rest = frames.pop() ?? "";
    if (rest.length > RESPONSE_BYTES_MAX) {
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
 * Drains a stream after its final event, so that its connection can be reused.
 * @param {http.IncomingMessage} response
 */
export function drain(response) {
  response.socket.unref();
  const late = setTimeout(() => response.destroy(), STREAM_END_MAX).unref();
  response.once("close", () => clearTimeout(late));
  // Errors after the final event do not matter.
  response.on("error", () => {});
  response.resume();
}
