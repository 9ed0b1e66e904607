// Deployment options: the requests, the details in rejections and renewals, and `maxHold`.

import assert from "node:assert/strict";
import { test } from "node:test";

import { KnownCluster } from "../src/clusterid.js";
import { clock, validFor } from "../src/clock.js";
import { QuorumHint } from "../src/quorum.js";
import { HeldLeases } from "../src/renewal.js";
import { Client, LockHeld, LockLost, Refused } from "../src/index.mjs";
import { eventually, healthy, lease, problem, start, withEscalation } from "./mock-node.js";

test("deployment options are encoded as API fields", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  const names = ["build", "priority", "max_hold_ms", "min_hold_ms", "any", "under", "override"];
  const sent = async (terms) => {
    await client.lock("a", { metadata: { job: "7" }, terms }, () => {});
    const { body } = node.requests("POST", "/locks/a").at(-1);
    const found = Object.entries(body).filter(([name]) => names.includes(name));
    return { ...Object.fromEntries(found), metadata: body.metadata };
  };
  const metadata = { job: "7" };
  assert.deepEqual(await sent(undefined), { metadata });
  assert.deepEqual(
    await sent({ build: 0, priority: 9, maxHold: 3600, minHold: 1.5, any: false, under: "1e" }),
    { build: 0, priority: 9, max_hold_ms: 3_600_000, min_hold_ms: 1_500, under: "1e", metadata },
  );
  assert.deepEqual(await sent({ any: true, override: "INC-42", reason: "a fix" }), {
    any: true,
    override: "INC-42",
    metadata: { job: "7", reason: "a fix" },
  });
});

test("invalid deployment options are rejected locally", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  const flaws = [
    [{ priority: 10 }, RangeError, /at most 9/],
    [{ build: -1 }, RangeError, /at least 0/],
    [{ build: "7" }, TypeError, /an integer/],
    [{ pipeline: "main" }, Error, /requires build/],
    [{ maxHold: 0.5 }, RangeError, /maxHold/],
    [{ minHold: -1 }, RangeError, /minHold/],
    [{ any: "1" }, TypeError, /any/],
    [{ any: 0 }, RangeError, /any/],
    [{ under: "1e", override: "why" }, RangeError, /cannot be combined/],
    [{ max_hold: 7 }, TypeError, /unknown field `max_hold`/],
  ];
  for (const [terms, kind, message] of flaws) {
    await assert.rejects(client.acquire("a", { terms }), (error) => {
      assert.match(error.message, message);
      return error instanceof kind;
    });
  }
  assert.equal(node.received.length, 0);
});

test("frozen and superseded rejections have details", async (t) => {
  const freezes = [{ name: "/", owner: "anna", reason: "migration", ends_in_ms: null }];
  const frozen = problem("frozen", 409, { lock: "a", why: { text: "frozen by anna" }, freezes });
  const node = await start(t, () => frozen);
  const client = new Client({ endpoints: node.endpoint });
  await assert.rejects(client.acquire("a"), (error) => {
    assert.match(error.message, /frozen by anna; set `wait`/);
    assert.deepEqual([error.type, error.problem.freezes], ["frozen", freezes]);
    return error instanceof LockHeld;
  });
  node.handler = () => problem("superseded", 412, { detail: "build 7 is newer" });
  await assert.rejects(client.acquire("a", { wait: 9, terms: { build: 6 } }), (error) => {
    assert.deepEqual([error.type, error.message], ["superseded", "build 7 is newer"]);
    return error instanceof Refused && !(error instanceof LockHeld);
  });
});

test("renewal reports the waiters", async (t) => {
  await withEscalation([3, 30], async (ttl) => {
    const node = await start(t);
    await new Client({ endpoints: node.endpoint }).lock("a", { ttl }, async (lock) => {
      assert.equal(lock.wanted, null);
      const more = { waiting: 2, wanted_by: { owner: "ben" }, waiting_build: 8 };
      node.handler = (received) => ({ status: 200, body: lease(received.ttl, more) });
      const wanted = await eventually("it is renewed", () => lock.wanted);
      assert.deepEqual(wanted, { waiting: 2, first: { owner: "ben" }, newestBuild: 8 });
      node.handler = healthy;
      await eventually("it is renewed again", () => lock.wanted === null);
    });
  });
});

// Renewals cannot extend a lease beyond `maxHold`, so the loss must be reported early enough.
test("maxHold reserves time to stop", async (t) => {
  let now = 1_000;
  t.mock.method(clock, "now", () => now);
  const held = { name: "a", id: "1e", token: 7, until: now + 20_000, wanted: null };
  // A fake cluster in which the lease ends after 35 s.
  const send = () => Promise.resolve({ data: { remaining_ms: 25_000 }, sentAt: now });
  const nodes = { send, knownCluster: new KnownCluster(), quorumHint: new QuorumHint() };
  const holding = new HeldLeases(nodes, [held], { ttl: 30_000, maxHold: 35_000, identity: {} });
  now += 10_000;
  await holding.confirm({ left: Infinity });
  assert.equal(Math.round(held.until - now), Math.round(validFor(25_000) - 10_000));
  now = held.until;
  assert.ok(holding.signal.reason instanceof LockLost);
  assert.match(holding.signal.reason.message, /maximum hold time/);
});
