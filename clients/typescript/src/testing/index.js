// The CommonJS entry point of `oarlock/testing`. Types and documentation are in index.d.ts.
//
// The controls use only the HTTP API, so one implementation serves the fake and the real cluster.

"use strict";

const { clearTimeout, http, setTimeout } = require("../builtins.js");
const { Client } = require("../client.js");
const { Fences } = require("../fence.js");
const { holdingsOf } = require("../held.js");
const { Nodes } = require("../nodes.js");
const { acquireRequest, singleLockSpec } = require("../requests.js");
const { readSettings, TEST_SETUP } = require("../settings.js");
const { Gateway } = require("./gateway.js");
const { FakeServer } = require("./handler.js");
const { createPipe } = require("./pipe.js");
const { startNode } = require("./process.js");

/** The timeout of a control's request, in milliseconds. */
const TIMEOUT = 60_000;
/** The TTL of a lock that `hold` acquires. Nothing renews it. */
const HOLD_TTL = "1d";

class TestCluster {
  #options;
  /** The cluster as the application's clients know it. */
  #cluster;
  #nodes;
  #admin;
  #stop;
  #gateway;

  /**
   * @param {{ endpoints: string }} options Those of the application's clients.
   * @param {{ endpoints: string }} control Those of the controls, which no outage affects.
   * @param {() => void | Promise<void>} stop
   * @param {Gateway} [gateway]
   */
  constructor(options, control, stop, gateway) {
    this.#options = options;
    this.#cluster = new Nodes(readSettings(options, {})).cluster;
    this.#nodes = new Nodes(readSettings(control, {}));
    this.#admin = new Client({ ...control, timeout: TIMEOUT / 1_000 });
    this.#stop = stop;
    this.#gateway = gateway;
  }

  /** @param {{ timeout?: number | string | undefined }} [options] */
  client(options = {}) {
    return new Client({ ...options, ...this.#options });
  }

  /**
   * @param {string} name
   * @param {string} [owner]
   */
  async hold(name, owner = "another-client") {
    // This bypasses `Client`, so that the lock does not count as held by this process.
    const request = acquireRequest(singleLockSpec(name, { owner, ttl: HOLD_TTL }));
    const { token, lease_id } = (await this.#nodes.send(request, TIMEOUT)).data;
    const release = async () => {
      const path = `/v1/leases/${lease_id}`;
      await this.#nodes.send({ method: "DELETE", path, expects: "released" }, TIMEOUT);
    };
    return { token, release };
  }

  /**
   * @param {string} name
   * @param {string} [reason]
   */
  async lose(name, reason = "lost in a test") {
    const tokens = await this.#admin.forceRelease(name, { reason, all: true, lockDelay: 0 });
    if (tokens.length === 0) {
      throw new Error(`cannot lose lock \`${name}\`: it is not held; call lose() while it is`);
    }
    if (this.#gateway?.outage !== undefined) {
      return;
    }
    // The rejected renewal takes the same path as a real loss.
    const lost = holdingsOf(name).filter(({ nodes, leases }) => {
      return nodes.cluster === this.#cluster && leases.some((it) => tokens.includes(it.token));
    });
    // A renewal alone does not keep the process alive.
    const keepAlive = setTimeout(() => {}, TIMEOUT);
    await Promise.all(lost.map((holding) => holding.renew()));
    clearTimeout(keepAlive);
  }

  async held() {
    const entries = [];
    for await (const { lock, held, holders } of this.#admin.list()) {
      if (held) {
        entries.push([lock, holders.map(({ owner }) => owner)]);
      }
    }
    return Object.fromEntries(entries);
  }

  async close() {
    await this.#stop();
  }

  async [Symbol.asyncDispose]() {
    await this.close();
  }
}

let fakes = 0;

function fakeCluster() {
  const fake = new FakeServer();
  const gateway = new Gateway(fake);
  /** @type {(request: any, response: any) => void} */
  const handler = (request, response) => void gateway.handle(request, response);
  const control = inMemoryOptions((request, response) => void fake.handle(request, response));
  const cluster = new TestCluster(inMemoryOptions(handler), control, () => fake.close(), gateway);
  return Object.assign(cluster, {
    handler,
    startOutage: gateway.startOutage.bind(gateway),
    endOutage: gateway.endOutage.bind(gateway),
  });
}

/**
 * Returns the options of a client whose requests go to `handler`.
 * @param {(request: any, response: any) => void} handler
 */
function inMemoryOptions(handler) {
  // The server only parses HTTP. It never listens.
  const server = http.createServer(handler);
  const connect = () => {
    const { near, far } = createPipe();
    server.emit("connection", far);
    return near;
  };
  return { endpoints: `fake-${++fakes}.invalid:7400`, [TEST_SETUP]: { connect } };
}

/** @param {{ binary?: string | undefined }} options */
async function startCluster({ binary = process.env.OARLOCK_BIN || "oarlock" } = {}) {
  const { endpoints, stop } = await startNode(binary);
  const options = { endpoints, [TEST_SETUP]: {} };
  return Object.assign(new TestCluster(options, options, stop), { endpoints });
}

function inMemoryFences() {
  return new Fences(new Map());
}

module.exports = { fakeCluster, inMemoryFences, startCluster };
