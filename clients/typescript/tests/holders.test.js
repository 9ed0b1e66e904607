// Named holders: the requests that the client sends, and pipelines against a real cluster.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { resend } from "../src/holder.js";
import { Client, LockLost, NotHeld } from "../src/index.js";
import { needsCluster, startCluster } from "./cluster.js";
import { CUT, events, eventually, healthy, lease, problem, start } from "./mock-node.js";

const endpoints = await startCluster();
const QUEUED = events([["queued", { lock: "a", lease_id: "2e".repeat(16), position: 1 }]], "hang");
const nothing = () => {};

/** Returns a client of the real cluster, a new lock name and a new holder. */
function pipeline() {
  const client = new Client({ endpoints, timeout: 60 });
  const name = `test/${randomUUID()}`;
  return { client, name, holder: client.holder(`run ${name}`) };
}

/** Returns a client that was created with these environment variables. */
function clientWith(variables, endpoints) {
  Object.assign(process.env, variables);
  const client = new Client({ endpoints, timeout: 60 });
  Object.keys(variables).forEach((name) => delete process.env[name]);
  return client;
}

/** Grants every lock, and reports a holder that holds `a`, waits for `b` and freezes `c`. */
function withHolder(received) {
  const body = { leases: [{ lock: "a" }, { lock: "c", freeze: "c" }], waiting: [{ lock: "b" }] };
  return received.method === "GET" ? { status: 200, body } : healthy(received);
}

test("inherited name applies only to locks of its holder", async (t) => {
  const node = await start(t, withHolder);
  for (const lock of "abcd") {
    await clientWith({ OARLOCK_AS: "run 7" }, node.endpoint).lock(lock, nothing);
  }
  const names = node.requests("POST", "/locks/").map(({ body }) => body.as);
  assert.deepEqual(names, ["run 7", "run 7", undefined, undefined]);
});

test("default owner omits the user with a fixed token", async (t) => {
  const node = await start(t);
  await clientWith({ OARLOCK_ACCESS_TOKEN: "oarkey1-a" }, node.endpoint).lock("a", nothing);
  assert.match(node.received[0].body.owner, /^@.+:\d+$/);
});

test("option overrides its environment variable", async (t) => {
  const node = await start(t, withHolder);
  const sent = async (OARLOCK_AS, OARLOCK_OWNER, options) => {
    const client = clientWith({ OARLOCK_AS, OARLOCK_OWNER }, node.endpoint);
    await client.lock("a", options, nothing);
    const fields = Object.entries(node.requests("POST", "/locks/a").at(-1).body);
    return Object.fromEntries(fields.filter(([name]) => /^(as|inside|held|owner)$/.test(name)));
  };
  const inside = { as: "run 7", inside: true };
  assert.deepEqual(await sent("run 7", "", { held: true }), { ...inside, held: true });
  assert.deepEqual(await sent("run 7\r\n", "anna", {}), { ...inside, owner: "anna" });
  assert.deepEqual(await sent("run 7", "anna", { as: false }), { owner: "anna" });
  const ben = { as: "b", owner: "ben" };
  assert.deepEqual(await sent("run 7", "anna", ben), { ...ben, inside: true });
  assert.deepEqual(Object.keys(await sent("", "", {})), ["owner"]);
});

test("invalid holder arguments are rejected locally", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  const holder = client.holder("b");
  assert.throws(() => client.holder(), /OARLOCK_AS/);
  await assert.rejects(client.acquire("a", { as: "" }), /empty/);
  await assert.rejects(client.acquire("a", { held: true }), /OARLOCK_AS/);
  await assert.rejects(holder.acquire("a", {}), /ttl/);
  await assert.rejects(holder.acquire("a", { ttl: 367 * 86_400 }), /ttl/);
  await assert.rejects(holder.acquire("a", { ttl: 60, as: false }), /no `as`/);
  await assert.rejects(holder.renew({ ttl: 0 }), /ttl/);
  await assert.rejects(holder.release(""), /empty/);
  assert.deepEqual(node.received, []);
});

test("long wait of a named holder is resent before it times out", async (t) => {
  const defaults = resend.after;
  resend.after = 200;
  t.after(() => resend.after = defaults);
  const node = await start(t, () => node.received[2] ? events([["granted", lease()]]) : QUEUED);
  const holder = new Client({ endpoints: node.endpoint }).holder("b");
  const grant = await holder.acquire("a", { ttl: Infinity, wait: Infinity });
  assert.deepEqual(grant, { lock: "a", token: 7 });
  for (const { body } of node.received) {
    assert.deepEqual([body.wait_ms, body.ttl_ms], [3_600_000, null]);
  }
  assert.equal(
    new Set(node.received.map(({ body }) => body.request_id)).size,
    node.received.length,
  );
});

test("aborted named acquire releases nothing", async (t) => {
  const node = await start(t, () => QUEUED);
  const holder = new Client({ endpoints: node.endpoint }).holder("b");
  const stop = new AbortController();
  const onWait = () => stop.abort(new Error("given up"));
  const options = { ttl: 60, wait: 60, signal: stop.signal, onWait };
  await assert.rejects(holder.acquire("a", options), /given up/);
  assert.deepEqual(node.requests("DELETE", ""), []);
});

test("a release and a new TTL are sent once", async (t) => {
  const node = await start(t, () => CUT);
  const holder = new Client({ endpoints: node.endpoint }).holder("b");
  await assert.rejects(holder.release(), { name: "UnknownOutcome" });
  await assert.rejects(holder.renew({ ttl: 60 }), { name: "UnknownOutcome" });
  assert.equal(node.received.length, 2);
});

test("rejection lists holder names", async (t) => {
  const named = ["b", "ben"].map((owner) => ({ owner, metadata: { "oarlock.as": "b" } }));
  const holders = [...named, { owner: "c" }];
  const node = await start(t, () => problem("not-held", 409, { holders }));
  const refused = new Client({ endpoints: node.endpoint }).acquire("a", { as: "d", held: true });
  await assert.rejects(refused, { name: "NotHeld", owners: ["b", "b (ben)", "c"] });
});

test("jobs share a lock until the last releases it", needsCluster, async () => {
  const { client, name, holder } = pipeline();
  const grant = await holder.acquire(name, { ttl: 900, wait: 60 });
  assert.deepEqual(await holder.acquire(name, { ttl: Infinity }), grant);
  const token = await client.lock(name, { as: holder.name, held: true }, (lock) => lock.token);
  assert.equal(token, grant.token);
  await assert.rejects(client.acquire(name), { name: "LockHeld", owners: [holder.name] });
  const state = await holder.renew({ lock: name, ttl: 600 });
  assert.deepEqual([state.ttl_ms, state.leases[0].token], [600_000, token]);
  assert.deepEqual([await holder.release(), await holder.release()], [[name], []]);
  await client.lock(name, nothing);
});

test("inherited name joins only locks of its holder", needsCluster, async () => {
  const { name, holder } = pipeline();
  const client = clientWith({ OARLOCK_AS: holder.name }, endpoints);
  await client.lock(name, () => assert.rejects(client.acquire(name), { name: "LockHeld" }));
  const { token } = await client.holder().acquire(name, { ttl: 900 });
  const names = [name, `${name}/more`].values();
  assert.equal(await client.locks(names, (locks) => locks.tokens[name]), token);
});

test("later job detects an expired holder", needsCluster, async () => {
  const { client, name, holder } = pipeline();
  await holder.acquire(name, { ttl: 900 });
  await holder.renew({ ttl: 0.1 });
  await client.lock(name, { wait: 60, owner: "ben" }, async () => {
    await assert.rejects(holder.renew(), NotHeld);
    const goesOn = client.acquire(name, { as: holder.name, held: true });
    await assert.rejects(goesOn, { name: "NotHeld", owners: ["ben"] });
  });
});

test("release by name revokes joined leases", needsCluster, async () => {
  const { client, name, holder } = pipeline();
  const lock = await client.acquire(name, { as: holder.name, ttl: 15 });
  await holder.release(name);
  await eventually("the loss", () => lock.lost);
  await assert.rejects(lock.release(), LockLost);
});

test("a release by name ends a wait", needsCluster, async () => {
  const { client, name, holder } = pipeline();
  await client.lock(name, async () => {
    const options = { ttl: 900, wait: 60, onWait: () => holder.release() };
    await assert.rejects(
      holder.acquire(name, options),
      ({ problem }) => problem.how === "released",
    );
  });
});
