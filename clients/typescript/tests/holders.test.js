// Named holders: the requests that the client sends, and pipelines against a real cluster.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { userInfo } from "node:os";
import { after, test } from "node:test";

import { Client, LockLost, NotHeld, Refused } from "../src/index.mjs";
import { startCluster } from "../src/testing/index.mjs";
import { CUT, events, eventually, lease, problem, start } from "./mock-node.js";

const cluster = await startCluster();
after(() => cluster.close());
const { endpoints } = cluster;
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

test("inherited name is one request that lists the enclosing leases", async (t) => {
  const node = await start(t);
  const variables = { OARLOCK_AS: "run 7", OARLOCK_ENCLOSING_LEASES: "1e\n2e" };
  await clientWith(variables, node.endpoint).lock("a", nothing);
  assert.deepEqual(node.received.map(({ method }) => method), ["POST", "DELETE"]);
  assert.deepEqual(node.received[0].body.enclosing, ["1e", "2e"]);
});

test("joined lock reserves time to stop before the maxHold of its holder", async (t) => {
  const capped = ({ path }) => ({ status: 200, body: lease(path.includes("renew") ? 300_000 : 1) });
  const client = new Client({ endpoints: (await start(t, capped)).endpoint });
  // The 300 s that remain, minus a third of the TTL.
  const left = (await client.acquire("a", { as: "b", ttl: 600 })).remaining();
  assert.ok(left > 0 && left < 100, String(left));
});

test("default owner omits the user with a fixed token", async (t) => {
  const node = await start(t);
  await clientWith({ OARLOCK_ACCESS_TOKEN: "oarkey1-a" }, node.endpoint).lock("a", nothing);
  assert.match(node.received[0].body.owner, /^@.+:\d+$/);
});

test("default owner uses LOGNAME, or else the account", async (t) => {
  const node = await start(t);
  const before = { ...process.env };
  t.after(() => Object.assign(process.env, before));
  for (const [LOGNAME, user] of [["cron", "cron"], ["", userInfo().username]]) {
    Object.assign(process.env, { USER: "", USERNAME: "", LOGNAME });
    await new Client({ endpoints: node.endpoint }).lock("a", nothing);
    assert.equal(node.requests("POST", "/locks/a").at(-1).body.owner.split("@")[0], user);
  }
});

test("option overrides its environment variable", async (t) => {
  const node = await start(t);
  const sent = async (OARLOCK_AS, OARLOCK_OWNER, options) => {
    const client = clientWith({ OARLOCK_AS, OARLOCK_OWNER }, node.endpoint);
    await client.lock("a", options, nothing);
    const fields = Object.entries(node.requests("POST", "/locks/a").at(-1).body);
    return Object.fromEntries(
      fields.filter(([name]) => /^(as|inside|inherited|held|owner)$/.test(name)),
    );
  };
  const inside = { as: "run 7", inside: true };
  assert.deepEqual(await sent("run 7", "", { held: true }), { ...inside, held: true });
  assert.deepEqual(await sent("run 7\r\n", "anna", {}), {
    ...inside,
    inherited: true,
    owner: "anna",
  });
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
  await assert.rejects(holder.acquire("a", { ttl: 60, as: false }), /unknown field `as`/);
  await assert.rejects(holder.renew({ ttl: 0 }), /ttl/);
  await assert.rejects(holder.release(""), /empty/);
  assert.deepEqual(node.received, []);
});

test("unlimited wait of a named holder is one request", async (t) => {
  const node = await start(t, () => events([["granted", lease()]]));
  const holder = new Client({ endpoints: node.endpoint }).holder("b");
  const grant = await holder.acquire("a", { ttl: Infinity, wait: Infinity });
  assert.deepEqual(grant, { lock: "a", token: 7 });
  const sent = node.received.map(({ body }) => [body.wait_ms, body.ttl_ms]);
  assert.deepEqual(sent, [[3_660 * 86_400_000, null]]);
});

test("new long wait is rejected at a quota", async (t) => {
  const node = await start(t, () => problem("quota-exceeded", 429));
  const holder = new Client({ endpoints: node.endpoint }).holder("b");
  await assert.rejects(holder.acquire("a", { ttl: 60, wait: Infinity }), Refused);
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

test("release and new TTL are retried with the same request id", async (t) => {
  const done = { status: 200, body: { released: [], leases: [] } };
  const replies = [CUT, problem("timeout", 504, { outcome: "unknown" }), done];
  const node = await start(t, () => replies[(node.received.length - 1) % 3]);
  const holder = new Client({ endpoints: node.endpoint, timeout: 60 }).holder("b");
  await holder.release();
  await holder.renew({ ttl: 60 });
  const ids = node.received.map(({ body }) => body.request_id);
  assert.deepEqual(ids.map((id) => ids.indexOf(id)), [0, 0, 0, 3, 3, 3]);
});

test("rejection lists holder names", async (t) => {
  const named = ["b", "ben"].map((owner) => ({ owner, metadata: { "oarlock.as": "b" } }));
  const holders = [...named, { owner: "c" }];
  const node = await start(t, () => problem("not-held", 409, { holders }));
  const refused = new Client({ endpoints: node.endpoint }).acquire("a", { as: "d", held: true });
  await assert.rejects(refused, { name: "NotHeld", owners: ["b", "b (ben)", "c"] });
});

test("jobs share a lock until the last releases it", async () => {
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

test("inherited name joins only locks of its holder", async () => {
  const { name, holder } = pipeline();
  const client = clientWith({ OARLOCK_AS: holder.name }, endpoints);
  await client.lock(name, () => assert.rejects(client.acquire(name), { name: "LockHeld" }));
  const { token } = await client.holder().acquire(name, { ttl: 900 });
  const names = [name, `${name}/more`].values();
  assert.equal(await client.locks(names, (locks) => locks.tokens[name]), token);
});

test("inherited name joins an enclosing run but not a parallel job", async () => {
  const { client, name, holder } = pipeline();
  await client.lock(name, { as: holder.name }, async (outer) => {
    const parallel = { OARLOCK_AS: holder.name };
    await assert.rejects(clientWith(parallel, endpoints).acquire(name), { name: "LockHeld" });
    const nested = clientWith({ ...parallel, OARLOCK_ENCLOSING_LEASES: outer.leaseId }, endpoints);
    assert.equal(await nested.lock(name, (lock) => lock.token), outer.token);
  });
});

test("later job detects an expired holder", async () => {
  const { client, name, holder } = pipeline();
  await holder.acquire(name, { ttl: 900 });
  await holder.renew({ ttl: 0.1 });
  await client.lock(name, { wait: 60, owner: "ben" }, async () => {
    await assert.rejects(holder.renew(), NotHeld);
    const goesOn = client.acquire(name, { as: holder.name, held: true });
    await assert.rejects(goesOn, { name: "NotHeld", owners: ["ben"] });
  });
});

test("release by name revokes joined leases", async () => {
  const { client, name, holder } = pipeline();
  const lock = await client.acquire(name, { as: holder.name, ttl: 15 });
  await holder.release(name);
  await eventually("the loss", () => lock.lost);
  await assert.rejects(lock.release(), LockLost);
});

test("release by name ends a wait", async () => {
  const { client, name, holder } = pipeline();
  await client.lock(name, async () => {
    const options = { ttl: 900, wait: 60, onWait: () => holder.release() };
    await assert.rejects(
      holder.acquire(name, options),
      ({ problem }) => problem.how === "released",
    );
  });
});
