// The cluster ID: which responses a client uses, and what it reports about the others.

import assert from "node:assert/strict";
import { test } from "node:test";

import { KnownCluster, WrongClusterError } from "../src/clusterid.js";
import { Connections } from "../src/connection.js";
import { Client } from "../src/index.mjs";
import { limits } from "../src/limits.js";
import { MultiplexedConnection } from "../src/multiplex.js";
import { readSettings } from "../src/settings.js";
import {
  eventually,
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
const ADVICE = "if the cluster was replaced, restart this program";
const EXPLAINED = new RegExp(`${REJECTED.source}.*; ${ADVICE}$`);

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
    [OWN, { [id]: OTHER, [restoredFrom]: `${"c".repeat(32)} , ${OWN},` }, undefined, OTHER],
    [OWN, { [id]: OTHER }, undefined, REJECTED],
  ];
  for (const [before, headers, type, expected] of rows) {
    const cluster = new KnownCluster(before);
    if (typeof expected === "string") {
      cluster.check("a:1", headers, type);
    } else {
      assert.throws(() => cluster.check("a:1", headers, type), expected);
    }
    assert.equal(cluster.id, typeof expected === "string" ? expected : before);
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

test("multiplexed connection to another cluster is not used", async (t) => {
  const upgrade = "HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: oarlock-calls\r\n";
  const endpoints = await rawServer(t, `${upgrade}Oarlock-Cluster: ${OTHER}\r\n\r\n`);
  const settings = readSettings({ endpoints, cluster: OWN }, {});
  const connections = new Connections(settings);
  const [endpoint] = settings.endpoints;
  await assert.rejects(MultiplexedConnection.open(connections, endpoint, 60_000), REJECTED);
});

test("call and status skip the foreign address of a name", {
  skip: process.platform !== "linux" && "this system has one loopback address",
}, async (t) => {
  const status = () => ({ status: 200, body: { lock: "a", members: [] } });
  const [endpoints] = await named(t, [memberOf(OTHER), memberOf(OWN, status)]);
  await new Client({ endpoints, cluster: OWN }).inspect("a");
  await new Client({ endpoints, cluster: OWN }).status();
});

/** Returns a client of `OWN`, and its first node, which belongs to `OTHER` by now. */
async function startReplaced(t, timeout, others = []) {
  const node = await start(t, memberOf(OWN));
  const client = new Client({ endpoints: [node.endpoint, ...others], timeout });
  await client.inspect("a");
  node.handler = memberOf(OTHER);
  return { client, node };
}

/** Returns an array that receives the warnings about another cluster. */
function foreignWarnings(t) {
  const warnings = [];
  const listener = ({ message }) => EXPLAINED.test(message) && warnings.push(message);
  process.on("warning", listener);
  t.after(() => process.off("warning", listener));
  return warnings;
}

/** The calls that accept a signal. */
const ABORTABLE_CALLS = [
  (client, signal) => client.acquire("a", { signal }),
  (client, signal) => client.acquire("a", { wait: 0.01, signal }),
  (client, signal) => client.holder("b").acquire("a", { ttl: 60, signal }),
  (client, signal) => client.holder("b").acquire("a", { ttl: 60, wait: 0.01, signal }),
  (client, signal) => client.watch("a", { signal }).next(),
  (client, signal) => client.observe("a", { signal }).next(),
];

test("every kind of call names both clusters at its timeout", async (t) => {
  const calls = [...ABORTABLE_CALLS, (client) => client.inspect("a"), (client) => client.status()];
  await withEscalation([0.5, 3, 30], async (timeout) => {
    for (const others of [[], [await refusing(t)]]) {
      const { client, node } = await startReplaced(t, timeout, others);
      // The foreign node cannot prove that an interrupted attempt was not applied.
      const expected = { name: /Unreachable|UnknownOutcome/, message: EXPLAINED };
      await Promise.all(calls.map((call) => assert.rejects(call(client), expected)));
      await assert.rejects(client.acquire("a"), { name: "Unreachable", message: EXPLAINED });
      node.handler = memberOf(OWN);
      await client.inspect("a");
      assert.ok(node.received.every(({ headers }) => headers["oarlock-cluster"] !== OTHER));
    }
  });
});

test("timeout of the caller's signal names both clusters", async (t) => {
  await withEscalation([0.5, 3, 30], async (span) => {
    const { client } = await startReplaced(t, 60, [await refusing(t)]);
    const signal = AbortSignal.timeout(span * 1_000);
    await Promise.all(ABORTABLE_CALLS.map(async (call) => {
      const error = await call(client, signal).then(assert.fail, (thrown) => thrown);
      assert.match(error.message, EXPLAINED);
      assert.deepEqual([error.name, error.cause === signal.reason], ["TimeoutError", true]);
    }));
  });
});

test("any other abort throws its reason, and warns of another cluster", async (t) => {
  const { client, node } = await startReplaced(t, 60);
  const [stop, warnings] = [new AbortController(), foreignWarnings(t)];
  const acquiring = client.acquire("a", { signal: stop.signal });
  await eventually("the acquire is retried", () => node.requests("POST", "/a").length > 1);
  stop.abort();
  await assert.rejects(acquiring, (error) => error === stop.signal.reason);
  await eventually("the client has warned", () => warnings.length > 0);
});

test("call that never gets a slot names both clusters", async (t) => {
  const { calls } = limits;
  limits.calls = 1;
  t.after(() => limits.calls = calls);
  await withEscalation([0.5, 3, 30], async (timeout) => {
    const { client } = await startReplaced(t, timeout);
    const reads = ["a", "b", "c"].map((name) => client.inspect(name));
    await Promise.all(reads.map((read) => assert.rejects(read, { message: EXPLAINED })));
  });
});
