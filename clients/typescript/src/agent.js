// Creates the connection pool of an endpoint. Connections are direct, tunneled through a proxy, or
// in memory for the fake cluster.

"use strict";

const { http, https, tls } = require("./builtins.js");
const { limits } = require("./limits.js");
const { startTimer } = require("./timer.js");

/** @typedef {import("node:net").LookupFunction} LookupFunction */
/** @typedef {import("node:stream").Duplex} Duplex */
/** @typedef {import("./settings.js").Endpoint} Endpoint */
/** @typedef {import("./settings.js").Proxy} Proxy */
/** @typedef {import("./settings.js").Settings} Settings */

/** Pooled connections are discarded before the 75 s after which a node closes them. */
const IDLE_MAX = 60_000;
/** Milliseconds within which a proxy must open a tunnel. */
const TUNNEL_TIMEOUT = 4_000;

/**
 * The idle connections of all clients, oldest first. A program that creates a client per task would
 * otherwise keep a descriptor open for each of them.
 * @type {Set<Duplex>}
 */
const idle = new Set();

/** A proxy did not open a tunnel, so the request was not sent. */
class TunnelError extends Error {
  /**
   * @param {Proxy} proxy
   * @param {string} problem
   * @param {number} [status]
   */
  constructor(proxy, problem, status = 0) {
    super(`proxy ${proxy.text} did not open a tunnel: ${problem}`);
    /** Whether the proxy denied the request, so that a retry cannot help. */
    this.isDenied = status >= 400 && status < 500 && status !== 408 && status !== 429;
  }
}

/**
 * @param {Pick<Settings, "tls"> & { source: Partial<Settings["source"]> }} settings
 * @param {Endpoint} endpoint
 * @param {boolean} keepAlive Whether connections are reused.
 * @returns {import("node:http").Agent}
 */
function createAgent({ tls: secureContext, source: { proxy, connect } }, endpoint, keepAlive) {
  /** @type {import("node:https").AgentOptions} */
  const options = {
    keepAlive,
    // Responses arrive in bursts, and the next requests need the connections again.
    maxFreeSockets: limits.calls,
    timeout: keepAlive ? IDLE_MAX : undefined,
    scheduling: "lifo",
  };
  // Node documents the three methods below as extension points, but does not declare their types.
  /** @type {any} */
  const agent = secureContext
    ? new https.Agent({ ...options, secureContext })
    : new http.Agent(options);
  if (connect !== undefined) {
    agent.createConnection = connect;
  } else if (proxy !== undefined && secureContext !== undefined) {
    agent.createConnection = (/** @type {any} */ request, /** @type {Function} */ done) => {
      const { host, lookup, servername, tunnelOptions } = request;
      openTunnel(proxy, endpoint, { ...tunnelOptions, lookup })
        .then((socket) => tls.connect({ socket, host, servername, secureContext }))
        .then((socket) => done(null, socket), (error) => done(error));
    };
  }
  const { keepSocketAlive, reuseSocket } = agent;
  agent.keepSocketAlive = (/** @type {Duplex} */ socket) => {
    trackIdle(socket);
    return keepSocketAlive.call(agent, socket);
  };
  agent.reuseSocket = (/** @type {Duplex} */ socket, /** @type {unknown} */ request) => {
    untrackIdle.call(socket);
    reuseSocket.call(agent, socket, request);
  };
  return agent;
}

/** @param {Duplex} socket */
function trackIdle(socket) {
  idle.add(socket.once("close", untrackIdle));
  const [oldest = socket] = idle;
  if (idle.size > limits.idle) {
    untrackIdle.call(oldest);
    oldest.destroy();
  }
}

/** @this {Duplex} */
function untrackIdle() {
  idle.delete(this.off("close", untrackIdle));
}

/**
 * Closes the idle connections of a pool.
 * @param {import("node:http").Agent | undefined} agent
 */
function closeIdle(agent) {
  Object.values(agent?.freeSockets ?? {}).flat().forEach((socket) => socket?.destroy());
}

/**
 * Opens a connection to an endpoint with a CONNECT request to a proxy.
 * @param {Proxy} proxy
 * @param {Endpoint} endpoint
 * @param {{ isBackground: boolean, signal?: AbortSignal, lookup: LookupFunction }} options
 * @returns {Promise<Duplex>}
 */
function openTunnel(proxy, { authority }, { isBackground, signal, lookup }) {
  return new Promise((resolve, reject) => {
    const { host, port } = proxy;
    const headers = { Host: authority, ...proxy.headers };
    const options = { host, port, method: "CONNECT", path: authority, headers, signal, lookup };
    const request = http.request({ ...options, agent: new http.Agent() });
    const late = () => request.destroy(new Error("timed out"));
    const cancelTimer = startTimer(TUNNEL_TIMEOUT, late, { isBackground: true });
    request.on("socket", (socket) => isBackground && socket.unref());
    request.on("error", (/** @type {Error & { code?: string }} */ error) => {
      cancelTimer();
      const { code } = error;
      reject(Object.assign(new TunnelError(proxy, error.message || String(code)), { code }));
    });
    request.on("connect", ({ statusCode = 0 }, socket) => {
      cancelTimer();
      if (statusCode >= 200 && statusCode < 300) {
        return resolve(socket);
      }
      socket.destroy();
      // Some proxies, such as tinyproxy, respond with 401 to a wrong password.
      const isLogin = statusCode === 401 || statusCode === 407;
      const advice = isLogin ? "; check the user and password in the proxy URL" : "";
      reject(new TunnelError(proxy, `status ${statusCode}${advice}`, statusCode));
    });
    request.end();
  });
}

module.exports = { closeIdle, createAgent, IDLE_MAX, trackIdle, TunnelError, untrackIdle };
