// Deployment options against a real cluster.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, LockHeld, LockLost, Refused } from "../src/index.mjs";
import { startCluster } from "../src/testing/index.mjs";
import { eventually, withEscalation } from "./mock-node.js";

const cluster = await startCluster();
after(() => cluster.close());
const { endpoints } = cluster;
const client = new Client({ endpoints });
const fresh = () => `test/${randomUUID()}`;
const nothing = () => {};

test("freeze blocks requests that do not bypass it", async () => {
  const name = fresh();
  const freeze = { name, owner: "anna", reason: "migration", for_ms: 600_000 };
  const response = await fetch(`http://${endpoints}/v1/freezes`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(freeze),
  });
  const { lease_id: under } = await response.json();
  await assert.rejects(client.acquire(name), (error) => {
    const [found] = error.problem.freezes;
    assert.deepEqual([error.type, found.owner, found.reason], ["frozen", "anna", "migration"]);
    return error instanceof LockHeld;
  });
  assert.equal((await client.inspect(name)).freezes[0].name, name);
  await client.lock(name, { terms: { under } }, nothing);
  await client.lock(name, { terms: { override: "a test" } }, nothing);
});

test("older build is rejected after a newer one", async () => {
  const name = fresh();
  await client.lock(name, { terms: { build: 7 } }, nothing);
  await assert.rejects(client.acquire(name, { wait: 60, terms: { build: 6 } }), (error) => {
    assert.match(error.message, /build 7/);
    return error instanceof Refused && error.type === "superseded";
  });
  assert.equal((await client.inspect(name)).newest_build, 7);
  await client.lock(name, { terms: { build: 6, override: "a test" } }, nothing);
});

test("any acquires the first free lock", async () => {
  const names = [fresh(), fresh()];
  const terms = { any: true };
  const [one, two] = [
    await client.acquireAll(names, { terms }),
    await client.acquireAll(names, { terms }),
  ];
  assert.deepEqual([one, two].flatMap((lock) => Object.keys(lock.tokens)), names);
  const next = await client.acquireAll(names, { terms, wait: 60, onWait: () => two.release() });
  assert.deepEqual(next.tokens, { [names[1]]: next.token });
  await Promise.all([one.release(), next.release()]);
  // An aborted wait leaves all queues.
  const held = await client.acquireAll(names);
  const stop = new AbortController();
  const places = new Set();
  const onWait = ({ lock }) => places.add(lock).size === 2 && stop.abort();
  const left = client.acquireAll(names, { terms, wait: 60, signal: stop.signal, onWait });
  await assert.rejects(left, { name: "AbortError" });
  // On a slow host it leaves a little later, but well before its grace period of 20 s ends.
  const ends = performance.now() + 15_000;
  for (const name of names) {
    while ((await client.inspect(name)).queue_length > 0) {
      assert.ok(performance.now() < ends, "the place is still there");
      await sleep(20);
    }
  }
  await held.release();
});

test("holder sees its waiters", async () => {
  await withEscalation([9, 60], async (ttl) => {
    const [name, stop] = [fresh(), new AbortController()];
    await client.lock(name, { ttl }, async (lock) => {
      const terms = { build: 8, reason: "a fix" };
      const options = { wait: 600, owner: "ben", terms, signal: stop.signal };
      const waiter = client.acquire(name, options);
      const { waiting, first, newestBuild } = await eventually("it is told", () => lock.wanted);
      assert.deepEqual([waiting, newestBuild], [1, 8]);
      assert.deepEqual([first.owner, first.metadata.reason], ["ben", "a fix"]);
      stop.abort();
      await assert.rejects(waiter, { name: "AbortError" });
    });
  });
});

test("maxHold reports the loss before the next grant", async () => {
  const name = fresh();
  let lock;
  await withEscalation([2, 20], async (maxHold) => {
    lock = await client.acquire(name, { terms: { maxHold } });
  });
  await client.lock(name, { wait: 60 }, () => {
    assert.throws(() => lock.raiseIfLost(), { name: "LockLost", message: /maximum hold time/ });
  });
  await assert.rejects(lock.release(), LockLost);
});

test("minHold outlasts the release", async () => {
  const name = fresh();
  await client.lock(name, { terms: { minHold: 3600 } }, nothing);
  await assert.rejects(client.acquire(name), LockHeld);
});

test("higher priority is served first", async () => {
  const [name, order] = [fresh(), []];
  const first = await client.acquire(name);
  const waiters = [];
  for (const priority of [0, 5]) {
    let queued = false;
    const onWait = () => {
      queued = true;
    };
    const options = { wait: 60, onWait, terms: { priority } };
    waiters.push(client.lock(name, options, () => order.push(priority)));
    await eventually("it waits", () => queued);
  }
  await first.release();
  await Promise.all(waiters);
  assert.deepEqual(order, [5, 0]);
});

test("any two of a pool are acquired atomically", async () => {
  const [pool, terms] = [["pool/1", "pool/2", "pool/3"], { any: 2 }];
  await client.locks(pool, { terms }, async (two) => {
    assert.equal(Object.keys(two.tokens).length, 2);
    await assert.rejects(client.acquireAll(pool, { terms }), { name: "LockHeld" });
  });
});
