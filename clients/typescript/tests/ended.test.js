// `lock.ended`, the signal that the lock is no longer held.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { LockLost } from "../src/index.mjs";
import { fakeCluster } from "../src/testing/index.mjs";

test("release aborts ended before it is sent, and leaves signal alone", async () => {
  const lock = await fakeCluster().client().campaign("leader");
  const { ended, signal } = lock;
  assert.equal(ended.aborted, false);
  const releasing = lock.release();
  assert.equal(ended.reason.name, "AbortError");
  await releasing;
  assert.deepEqual([ended.aborted, signal.aborted, lock.lost], [true, false, false]);
});

test("loss aborts both signals with one reason, before any listener runs", async () => {
  const cluster = fakeCluster();
  const lock = await cluster.client().campaign("leader");
  const seen = [];
  for (const signal of [lock.signal, lock.ended]) {
    signal.addEventListener("abort", () => seen.push(lock.signal.aborted && lock.ended.aborted));
  }
  await cluster.lose("leader");
  assert.deepEqual(seen, [true, true]);
  assert.ok(lock.ended.reason instanceof LockLost);
  assert.equal(lock.ended.reason, lock.signal.reason);
});

test("work that a loss aborts through ended throws LockLost", async () => {
  const cluster = fakeCluster();
  const work = (lock) =>
    Promise.all([sleep(600_000, 0, { signal: lock.ended }), cluster.lose("a")]);
  await assert.rejects(cluster.client().lock("a", work), LockLost);
});

test("ended reports a loss while the event loop is blocked", async () => {
  const lock = await fakeCluster().client().acquire("a", { ttl: "1s" });
  const { ended } = lock;
  const deadline = performance.now() + 30_000;
  while (!ended.aborted) {
    assert.ok(performance.now() < deadline, "the signal was not aborted");
  }
  assert.ok(ended.reason instanceof LockLost);
});

test("listener of ended may release the lock again", async () => {
  const cluster = fakeCluster();
  const lock = await cluster.client().acquire("a");
  const nested = new Promise((resolve) => {
    lock.ended.addEventListener("abort", () => resolve(lock.release()));
  });
  await Promise.all([lock.release(), nested]);
  assert.deepEqual(await cluster.held(), {});
});
