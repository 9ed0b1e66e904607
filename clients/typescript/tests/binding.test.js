// The cluster ID: which responses a client uses, and what ends when its cluster is replaced.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { ClusterBinding, WrongClusterError } from "../src/binding.js";
import { Connections } from "../src/connection.js";
import { resend } from "../src/holder.js";
import { Client } from "../src/index.mjs";
import { limits } from "../src/limits.js";
import { runPipelined } from "../src/pipeline.js";
import { readSettings } from "../src/settings.js";
import {
  CUT,
  events,
  eventually,
  HANG,
  healthy,
  lease,
  mockDns,
  named,
  problem,
  rawServer,
  refusing,
  start,
  withEscalation,
} from "./mock-node.js";

const [OWN, OTHER] = ["a", "b"].map((digit) => digit.repeat(32));
const REJECTED = new RegExp(`belongs to cluster ${OTHER}, but this client uses cluster ${OWN}`);
const CHANGED = new RegExp(`the endpoints now belong to cluster ${OTHER}, not to cluster ${OWN}`);

/** Returns the handler of a node of a cluster. Without an ID, it behaves like `oarlock dev`. */
function memberOf(id, handler = healthy) {
  return async (received) => {
    const isForeign = ![undefined, id].includes(received.headers["oarlock-cluster"]);
    const reply = isForeign ? problem("wrong-cluster", 421) : await handler(received);
    return { ...reply, headers: id && { "Oarlock-Cluster": id } };
  };
}

test("response is used or rejected by its cluster ID", () => {
  const [id, restoredFrom] = ["oarlock-cluster", "oarlock-restored-from"];
  const rows = [
    // The client's ID, the headers, the type of a 421, and the resulting ID or the error.
    [OWN, { [id]: OTHER }, "wrong-cluster", WrongClusterError],
    [OWN, {}, "wrong-cluster", /to another cluster, but this client uses cluster a/],
    [OWN, {}, "other-listener", OWN],
    [OWN, {}, undefined, OWN],
    [OWN, { [id]: "not an ID" }, undefined, OWN],
    [OWN, { [id]: OWN }, undefined, OWN],
    [undefined, { [id]: OTHER }, undefined, OTHER],
    [OWN, { [id]: OTHER, [restoredFrom]: OWN }, undefined, OTHER],
    [OWN, { [id]: OTHER, [restoredFrom]: "c".repeat(32) }, undefined, REJECTED],
    [OWN, { [id]: OTHER }, undefined, REJECTED],
  ];
  for (const [before, headers, type, expected] of rows) {
    const binding = new ClusterBinding(before);
    if (typeof expected === "string") {
      binding.check(headers, type);
    } else {
      assert.throws(() => binding.check(headers, type), expected);
    }
    assert.equal(binding.id, typeof expected === "string" ? expected : before);
  }
});

test("first response wins over the grant of another cluster to a concurrent request", async (t) => {
  let respond;
  const node = await start(t, () => new Promise((resolve) => respond = resolve));
  const client = new Client({ endpoints: node.endpoint, timeout: 60 });
  const acquiring = client.acquire("a");
  await eventually("the acquire has arrived", () => respond);

  node.handler = memberOf(OWN);
  await client.inspect("a");
  respond({
    status: 200,
    body: lease(30_000, { token: 1 }),
    headers: { "Oarlock-Cluster": OTHER },
  });
  assert.equal((await acquiring).token, 7);
  await eventually("its connection is closed", () => node.received[0].socket.destroyed);
});

test("foreign response other than 421 has an unknown outcome", async (t) => {
  await withEscalation([0.3, 3, 30], async (timeout) => {
    const headers = { "Oarlock-Cluster": OTHER };
    const node = await start(t, (received) => ({ ...healthy(received), headers }));
    const client = new Client({ endpoints: node.endpoint, cluster: OWN, timeout });
    await assert.rejects(client.acquire("a"), { name: "UnknownOutcome", message: CHANGED });
  });
});

test("client with a named cluster returns to that ID after it has followed a restore", () => {
  const binding = new ClusterBinding(OWN);
  binding.check({ "oarlock-cluster": "c".repeat(32), "oarlock-restored-from": OWN });
  let successor;
  binding.onEnd((next) => successor = next);
  binding.changeTo(OTHER);
  assert.equal(successor.id, OWN);
  successor.changeTo(OTHER);
  assert.equal(successor.endReason, "");
});

test("retries reach every address of a name across IP versions and rotations", {
  skip: process.platform !== "linux" && "this system has one loopback address",
}, async (t) => {
  const [endpoints] = await named(t, [memberOf(OTHER), memberOf(OWN)]);
  // The first address refuses connections. The second is the foreign node, as an IPv6 address.
  const found = [["127.0.8.9", 4], ["::ffff:127.0.8.1", 6], ["127.0.8.2", 4]]
    .map(([address, family]) => ({ address, family }));
  const rotate = () => {
    found.push(found.shift());
    return [...found];
  };
  for (const resolve of [() => found, rotate]) {
    mockDns(t, resolve);
    await new Client({ endpoints, cluster: OWN }).inspect("a");
  }
});

/** Returns a client of the cluster `OWN` that sends `calls` requests at a time, and its node. */
async function startLimited(t, calls, timeout) {
  const node = await start(t, memberOf(OWN));
  const original = limits.calls;
  limits.calls = calls;
  const client = new Client({ endpoints: node.endpoint, timeout });
  limits.calls = original;
  await client.inspect("a");
  return { client, node };
}

test("call that spends most of its timeout in a queue keeps the cluster", async (t) => {
  await withEscalation([1.5, 15], async (timeout) => {
    const { client, node } = await startLimited(t, 1, timeout);
    const arrived = node.received.length + 1;
    node.handler = () => HANG;
    const hung = assert.rejects(client.inspect("a"));
    const queueAt = performance.now() + timeout * 200;
    await eventually("the first call hangs", () => {
      return node.received.length >= arrived && performance.now() > queueAt;
    });
    const queued = assert.rejects(client.inspect("a"), REJECTED);
    await hung;
    node.handler = memberOf(OTHER);
    await queued;
  });
});

for (const [name, reply] of [["gateway page", { status: 502, body: "" }], ["reset", CUT]]) {
  test(`result of another call ends the streak: ${name}`, async (t) => {
    await withEscalation([1, 10], async (timeout) => {
      const { client, node } = await startLimited(t, 2, timeout);
      node.handler = (received) => received.path.endsWith("/b") ? reply : memberOf(OTHER)(received);
      await Promise.all([
        assert.rejects(client.inspect("a"), REJECTED),
        assert.rejects(client.inspect("b")),
      ]);
    });
  });
}

test("pipelined connection to another cluster is not used", async (t) => {
  const upgrade = "HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: oarlock-calls\r\n";
  const endpoints = await rawServer(t, `${upgrade}Oarlock-Cluster: ${OTHER}\r\n\r\n`);
  const settings = readSettings({ endpoints }, {});
  const connections = new Connections(settings, new ClusterBinding(OWN));
  const requests = [{ method: "POST", path: "/renew", expects: "" }];
  const [endpoint] = settings.endpoints;
  const running = runPipelined(connections, endpoint, requests, 60_000, assert.fail, () => {});
  await assert.rejects(running, REJECTED);
});

test("call and status skip the foreign address of a name", {
  skip: process.platform !== "linux" && "this system has one loopback address",
}, async (t) => {
  const status = () => ({ status: 200, body: { lock: "a", members: [] } });
  const [endpoints] = await named(t, [memberOf(OTHER), memberOf(OWN, status)]);
  await new Client({ endpoints, cluster: OWN }).inspect("a");
  await new Client({ endpoints, cluster: OWN }).status();
});

test("outage with one foreign endpoint names both clusters, and changes nothing", async (t) => {
  await withEscalation([1, 5, 30], async (span) => {
    const node = await start(t, memberOf(OWN));
    const client = new Client({ endpoints: [node.endpoint, await refusing(t)], timeout: span / 4 });
    const lock = await client.acquire("a", { ttl: span * 2 });
    node.handler = memberOf(OTHER);
    await assert.rejects(client.acquire("b"), { name: "Unreachable", message: REJECTED });
    await eventually("the lock is lost", () => lock.lost);
    assert.match(lock.signal.reason.message, REJECTED);
    await assert.rejects(client.inspect("a"), REJECTED);
  });
});

test("change of the cluster ends all earlier work, which sends nothing more", async (t) => {
  const { waits } = limits;
  limits.waits = 1;
  t.after(() => limits.waits = waits);

  await withEscalation([0.5, 5, 30], async (timeout) => {
    const place = { lock: "b", lease_id: "2e".repeat(16), position: 1 };
    const serve = (received) => {
      if (received.body.wait_ms || received.path.startsWith("/v1/watch")) {
        return events(received.body.wait_ms ? [["queued", place]] : [], "hang");
      }
      return received.path.endsWith("/b") ? problem("lock-held", 409) : healthy(received);
    };
    const node = await start(t, memberOf(OWN, serve));
    const client = new Client({ endpoints: node.endpoint, timeout });
    const holder = client.holder("c");
    const lock = await client.acquire("a", { ttl: "1h" });
    const stop = new AbortController();
    const { signal } = stop;
    // The second campaign waits in the process.
    const pending = Promise.allSettled([
      client.campaign("b", { signal }),
      client.campaign("b", { signal }),
      client.watch("a", { signal }).next(),
    ]);
    const lost = once(lock.signal, "abort");
    try {
      await eventually("all have started", () => node.received.length >= 4);
      node.handler = memberOf(OTHER);
      await assert.rejects(client.acquire("d"), { name: "Unreachable", message: CHANGED });
    } catch (error) {
      stop.abort();
      throw error;
    }

    const count = node.received.length;
    await lost;
    const errors = (await pending).map(({ reason }) => reason);
    errors.forEach(({ message }) => assert.match(message, CHANGED));
    assert.deepEqual(errors.map(({ name }) => name), [
      "UnknownOutcome",
      "Unreachable",
      "Unreachable",
    ]);
    await assert.rejects(lock.release(), { name: "LockLost", message: CHANGED });

    await holder.acquire("e", { ttl: 60 });
    const later = node.received.slice(count);
    assert.deepEqual(later.map((it) => [it.path, it.headers["oarlock-cluster"]]), [
      ["/v1/locks/e", OTHER],
    ]);
  });
});

test("change to a cluster that sends no ID leaves the client without one", async (t) => {
  await withEscalation([0.3, 3, 30], async (timeout) => {
    const node = await start(t, memberOf(OWN));
    const client = new Client({ endpoints: node.endpoint, timeout });
    await client.inspect("a");
    node.handler = memberOf(undefined);
    await assert.rejects(client.campaign("a"), /now belong to another cluster, not to cluster a/);
    await client.inspect("a");
  });
});

test("endpoint that falls silent after a rejection prevents a change", async (t) => {
  await withEscalation([2, 20], async (timeout) => {
    const node = await start(t, memberOf(OWN));
    const client = new Client({ endpoints: node.endpoint, timeout });
    await client.inspect("a");
    node.handler = (received) => node.received.length > 2 ? HANG : memberOf(OTHER)(received);
    await assert.rejects(client.inspect("a"), REJECTED);
    node.handler = memberOf(OWN);
    await client.inspect("a");
  });
});

test("resend of a named holder's wait does not continue an earlier streak", async (t) => {
  const { after } = resend;
  t.after(() => resend.after = after);
  await withEscalation([0.5, 5, 30], async (timeout) => {
    resend.after = timeout * 1_500;
    const node = await start(t, memberOf(OWN));
    const client = new Client({ endpoints: node.endpoint, timeout });
    await client.inspect("a");

    const queue = memberOf(OWN, () => events([], "hang"));
    const handlers = [memberOf(OTHER), queue, memberOf(OTHER), memberOf(OWN)];
    node.handler = (received) => handlers.shift()(received);
    await client.holder("b").acquire("a", { ttl: 3_600, wait: "2h" });
  });
});

test("client with the option `cluster` fails only the call that finds a replacement", async (t) => {
  await withEscalation([0.3, 3, 30], async (timeout) => {
    const node = await start(t, memberOf(OWN));
    const client = new Client({ endpoints: node.endpoint, cluster: OWN, timeout });
    await client.lock("a", { ttl: "1h" }, async () => {
      node.handler = memberOf(OTHER);
      await assert.rejects(client.inspect("b"), CHANGED);
      await assert.rejects(client.campaign("b"), CHANGED);
      node.handler = memberOf(OWN);
    });
    assert.ok(node.received.every(({ headers }) => headers["oarlock-cluster"] === OWN));
  });
});
