// Retries, hedging and error reporting when nodes hang, crash or are not oarlock nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import {
  Client,
  LockHeld,
  Refused,
  SettingsError,
  UnknownOutcome,
  Unreachable,
} from "../src/index.mjs";
import { longer } from "../src/hedge.js";
import { addresses } from "../src/settings.js";
import {
  CUT,
  events,
  eventually,
  HANG,
  healthy,
  lease,
  overrideTimeouts,
  problem,
  rawServer,
  refusing,
  start,
  withEscalation,
} from "./mock-node.js";

const HELD = problem("lock-held", 409, {
  lock: "a",
  holders: [{ owner: "b" }],
  why: { text: "held by b" },
});

test("hedging delay stays bounded during a long outage", () => {
  let hedgeDelay = 3_000;
  for (let attempt = 0; attempt < 10_000; attempt += 1) {
    hedgeDelay = longer(hedgeDelay);
  }
  assert.ok(hedgeDelay < 9_000, `${hedgeDelay} ms`);
});

test("write is not retried just before the deadline", async (t) => {
  const changes = [
    (client) => client.acquire("a"),
    (client) => client.acquire("a", { wait: 0.001 }),
    (client) => client.holder("b").release(),
  ];
  for (const change of changes) {
    await withEscalation([1_000, 4_000, 15_000], async (span) => {
      overrideTimeouts(t, { lastAttempt: span, hedgeDelay: span });
      const node = await start(t, async () => {
        node.handler = () => HANG;
        await sleep(span * 0.6);
        return problem("no-leader", 503);
      });
      const client = new Client({ endpoints: node.endpoint, timeout: span / 1_000 });
      await assert.rejects(change(client), Unreachable);
      assert.equal(node.received.length, 1);
    });
  }
});

test("short timeout still allows a failover", async (t) => {
  overrideTimeouts(t, { lastAttempt: 600_000 });
  const endpoints = [await refusing(t), (await start(t)).endpoint];
  assert.equal((await new Client({ endpoints, timeout: 60 }).acquire("a")).token, 7);
});

test("foreign server is reported immediately", async (t) => {
  const page = { status: 200, body: "<html>Please log in</html>", type: "text/html" };
  const portal = await start(t, () => page);
  const alone = new Client({ endpoints: portal.endpoint });
  await assert.rejects(alone.inspect("a"), /not from an oarlock node.*Please log in/);
  const other = await start(t, () => ({ status: 200, body: { status: "ok" } }));
  await assert.rejects(new Client({ endpoints: other.endpoint }).acquire("a"), Unreachable);
  const mail = await rawServer(t, "220 mail ready\r\n");
  await assert.rejects(new Client({ endpoints: mail }).inspect("a"), /is not HTTP/);
  // One healthy node is enough.
  await new Client({ endpoints: [portal.endpoint, (await start(t)).endpoint] }).acquire("a");
});

test("plaintext request to a TLS node is explained", async (t) => {
  const secured = await rawServer(t, Buffer.from([0x15, 3, 3, 0, 2, 2, 0x46]));
  const client = new Client({ endpoints: secured });
  await assert.rejects(client.inspect("a"), /requires TLS.*OARLOCK_CA/);
});

test("foreign server does not resolve an ambiguous attempt", async (t) => {
  await withEscalation([1, 10, 60], async (timeout) => {
    overrideTimeouts(t, { hedgeDelay: 50 });
    const hung = await start(t, () => HANG);
    const portal = await start(t, () => ({ status: 200, body: "<html>", type: "text/html" }));
    const client = new Client({ endpoints: [hung.endpoint, portal.endpoint], timeout });
    await assert.rejects(client.acquire("a"), UnknownOutcome);
  });
});

test("rejection exposes the problem fields", async (t) => {
  const node = await start(t, () => HELD);
  const client = new Client({ endpoints: node.endpoint });
  await assert.rejects(client.acquire("a"), (error) => {
    assert.match(error.message, /held by b; set `wait`/);
    assert.deepEqual([error.owners, error.type, error.problem.status], [["b"], "lock-held", 409]);
    return error instanceof LockHeld && error instanceof Refused;
  });
  node.handler = () => problem("forbidden", 403);
  await assert.rejects(client.acquire("a", { wait: 9 }), { name: "Refused", type: "forbidden" });
});

test("connections are reused", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  for (let round = 0; round < 5; round++) {
    await client.lock("a", () => {});
  }
  assert.deepEqual([node.received.length, node.connections], [10, 1]);
});

test("an acquire with a wait shares its connection with the release", async (t) => {
  const node = await start(t, (received) => {
    return received.method === "POST" ? events([["granted", lease()]]) : healthy(received);
  });
  const lock = await new Client({ endpoints: node.endpoint }).acquire("a", { wait: "1m" });
  await lock.release();
  assert.deepEqual([node.received.length, node.connections], [2, 1]);
});

test("closed idle connection causes no error", async (t) => {
  const [node, other] = [await start(t), await start(t)];
  const client = new Client({ endpoints: [node.endpoint, other.endpoint] });
  for (let round = 0; round < 5; round++) {
    await client.lock("a", () => {});
    // The next request reuses the idle connection, which the node closes without a response.
    let isStale = true;
    node.handler = (received) => {
      const reply = isStale ? CUT : healthy(received);
      isStale = false;
      return reply;
    };
  }
  assert.equal(other.received.length, 0);
});

test("token is not sent in plaintext to a remote host", async (t) => {
  const node = await start(t);
  const port = node.endpoint.split(":")[1];
  for (const host of ["127.0.0.1", "localhost"]) {
    const options = { endpoints: `${host}:${port}`, token: "secret" };
    await new Client(options).inspect("a").catch(() => {});
    assert.equal(node.received.pop().headers.authorization, "Bearer secret");
    // Make the client treat this host as remote.
    const far = t.mock.method(addresses, "isLoopback", () => false);
    const connections = node.connections;
    await assert.rejects(new Client(options).inspect("a"), (error) => {
      assert.match(error.message, /OARLOCK_CA.*OARLOCK_INSECURE/);
      return error instanceof SettingsError;
    });
    assert.equal(node.connections, connections, "it did not connect");
    await new Client({ ...options, insecure: true }).acquire("a");
    await eventually("the token is sent", () => node.received.pop()?.headers.authorization);
    far.mock.restore();
  }
});

test("loopback addresses are recognized in all forms", () => {
  const own = ["127.0.0.1", "127.8.9.1", "::1", "::ffff:127.0.0.1"];
  const others = ["192.0.2.1", "::", "2001:db8::1", "::ffff:192.0.2.1", "localhost", ""];
  assert.deepEqual(own.filter((it) => !addresses.isLoopback(it)), []);
  assert.deepEqual(others.filter((it) => addresses.isLoopback(it)), []);
});
