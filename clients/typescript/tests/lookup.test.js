// DNS lookups that are slow, hang or fail.

import assert from "node:assert/strict";
import { connect } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../src/index.mjs";
import { CERTIFICATE, PRIVATE_KEY } from "./certificate.js";
import {
  events,
  eventually,
  healthy,
  mockDns,
  overrideTimeouts,
  problem,
  start,
  withEscalation,
} from "./mock-node.js";

const LOOPBACK = [{ address: "127.0.0.1", family: 4 }];
const SECURE = { secure: { cert: CERTIFICATE, key: PRIVATE_KEY } };

const hang = () => new Promise(() => {});
const fail = () => Promise.reject(Object.assign(new Error("EAI_AGAIN"), { code: "EAI_AGAIN" }));

function endpointOf(node, name = "nodes.test") {
  return `${name}:${node.endpoint.split(":")[1]}`;
}

const CALLS = {
  acquire: (client) => client.lock("a", () => {}),
  wait: (client) => client.lock("a", { wait: 1 }, () => {}),
  status: (client) => client.status(),
  watch: async (client) => {
    for await (const _event of client.watch("a")) break;
  },
};

function serveAll(received) {
  if (received.path.startsWith("/v1/watch")) {
    return events([["granted", { lock: "a" }]]);
  }
  return received.path === "/v1/cluster"
    ? { status: 200, body: { members: [] } }
    : healthy(received);
}

for (const [name, call] of Object.entries(CALLS)) {
  test(`${name} survives a lookup that outlasts an attempt`, async (t) => {
    await withEscalation([200, 2_000], async (span) => {
      overrideTimeouts(t, { connect: span, attempt: span });
      const node = await start(t, serveAll);
      const names = mockDns(t, () => sleep(span * 3, LOOPBACK));
      await call(new Client({ endpoints: endpointOf(node) }));
      assert.deepEqual(names, ["nodes.test"]);
    });
  });

  test(`${name} reports a lookup that fails or hangs`, async (t) => {
    for (const [resolve, text] of [[fail, "failed: EAI_AGAIN"], [hang, "has not finished"]]) {
      await withEscalation([0.2, 2, 20], async (timeout) => {
        mockDns(t, resolve);
        await assert.rejects(call(new Client({ endpoints: "nodes.test:7400", timeout })), {
          name: "Unreachable",
          message: new RegExp(`the DNS lookup of nodes.test ${text}`),
        });
      });
    }
  });
}

for (const fault of [hang, fail]) {
  test(`failover uses the addresses of the first call if lookups ${fault.name}`, async (t) => {
    const [first, second] = [await start(t), await start(t)];
    let resolve = () => LOOPBACK;
    mockDns(t, () => resolve());
    const endpoints = [endpointOf(first, "one.test"), endpointOf(second, "two.test")];
    const client = new Client({ endpoints });
    await client.inspect("a");
    resolve = fault;
    first.handler = () => problem("no-leader", 503);
    assert.equal((await client.inspect("a")).lock, "a");
  });
}

test("name that no longer exists loses its addresses", async (t) => {
  await withEscalation([0.3, 3, 30], async (timeout) => {
    const node = await start(t, serveAll);
    let resolve = () => LOOPBACK;
    mockDns(t, () => resolve());
    const client = new Client({ endpoints: endpointOf(node), timeout });
    await client.status();

    resolve = () => Promise.reject(Object.assign(new Error("ENOTFOUND"), { code: "ENOTFOUND" }));
    await eventually("the address is gone", () => client.status().then(() => false, () => true));
    resolve = fail;
    await assert.rejects(client.status(), /the DNS lookup of nodes.test failed/);
  });
});

test("new connection looks up the endpoints that have no address", async (t) => {
  const [first, second] = [await start(t), await start(t)];
  let resolve = fail;
  const names = mockDns(t, () => resolve());
  const client = new Client({ endpoints: [first.endpoint, endpointOf(second)] });
  await client.inspect("a");

  resolve = () => LOOPBACK;
  names.length = 0;
  await Promise.all([client.inspect("a"), client.inspect("a")]);
  await eventually("the name is looked up again", () => names.length > 0);

  resolve = fail;
  first.handler = () => problem("no-leader", 503);
  assert.equal((await client.inspect("a")).lock, "a");
});

test("new connections repeat only one failed lookup at a time", async (t) => {
  const node = await start(t);
  let resolve = fail;
  const names = mockDns(t, () => resolve());
  const others = ["one.test", "two.test"].map((name) => endpointOf(node, name));
  const client = new Client({ endpoints: [node.endpoint, ...others] });
  overrideTimeouts(t, { hedgeDelay: 600_000, connect: 600_000, attempt: 600_000 });
  await client.inspect("a");

  resolve = hang;
  names.length = 0;
  await Promise.all([1, 2, 3].map(() => client.inspect("a")));
  assert.deepEqual(names, ["one.test"]);
});

test("hanging lookup is shared, and does not hold up another endpoint", async (t) => {
  overrideTimeouts(t, { hedgeDelay: 600_000, connect: 600_000, attempt: 600_000 });
  const node = await start(t);
  const names = mockDns(t, (name) => (name === "one.test" ? hang() : LOOPBACK));
  const options = { endpoints: [endpointOf(node, "one.test"), endpointOf(node, "two.test")] };
  await Promise.all([1, 2, 3].map(() => new Client(options).inspect("a")));
  assert.equal(names.filter((name) => name === "one.test").length, 1);
});

test("node is found at a new address although lookups are slow", {
  skip: process.platform !== "linux" && "this system has one loopback address",
}, async (t) => {
  const old = await start(t);
  const port = Number(old.endpoint.split(":")[1]);
  const moved = await start(t, healthy, { host: "127.0.8.1", port });
  let found = LOOPBACK;
  mockDns(t, () => sleep(200, found));
  const client = new Client({ endpoints: endpointOf(old), timeout: 60 });
  await client.inspect("a");
  found = [{ address: "127.0.8.1", family: 4 }];
  old.handler = () => problem("no-leader", 503);
  old.server.close();
  old.server.closeAllConnections();
  await client.inspect("a");
  assert.equal(moved.received.length, 1);
});

test("tunnel uses the kept address of the proxy, and resolves no endpoint", async (t) => {
  const [node, proxy] = [await start(t, healthy, SECURE), await start(t)];
  proxy.server.on("connect", (_request, near) => {
    const far = connect(Number(node.endpoint.split(":")[1]), "127.0.0.1");
    for (const socket of [near, far]) {
      socket.on("error", () => {});
      t.after(() => socket.destroy());
    }
    near.write("HTTP/1.1 200 OK\r\n\r\n");
    near.pipe(far).pipe(near);
  });
  const names = mockDns(t, () => (node.connections === 0 ? LOOPBACK : fail()));
  const url = `http://${endpointOf(proxy, "proxy.test")}`;
  const options = { endpoints: "https://nodes.test", ca: CERTIFICATE, proxy: url };
  await new Client(options).inspect("a");
  await new Client(options).inspect("a");
  assert.deepEqual(new Set(names), new Set(["proxy.test"]));
});

test("abort ends a call that waits for a lookup", async (t) => {
  for (const wait of [0, 600]) {
    const names = mockDns(t, hang);
    const stop = new AbortController();
    const holder = new Client({ endpoints: "nodes.test:7400", timeout: 600 }).holder("b");
    const acquiring = holder.acquire("a", { ttl: 60, wait, signal: stop.signal });
    await eventually("the lookup has started", () => names.length > 0);
    stop.abort();
    await assert.rejects(acquiring, { name: "AbortError" });
  }
});
