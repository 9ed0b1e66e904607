// Renewals, losses, and the clock of trust.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { clock } from "../src/clock.js";
import { heldUntil } from "../src/holding.js";
import { Client, LockLost } from "../src/index.js";
import { eventually, HANG, healthy, lease, patiently, problem, start } from "./mock-node.js";

test("renewals go round a node that hangs", async (t) => {
  await patiently([2, 20], async (ttl) => {
    const [first, second] = [await start(t), await start(t)];
    const client = new Client({ endpoints: [first.endpoint, second.endpoint] });
    await client.lock("a", { ttl }, async (lock) => {
      first.answer = () => HANG;
      await eventually("it is renewed elsewhere", () => second.asked("POST", "renew").length >= 4);
      lock.raiseIfLost();
      assert.equal(lock.lost, false);
    });
  });
});

test("a lock is lost before its lease can end", async (t) => {
  await patiently([2, 20], async (ttl) => {
    const node = await start(t);
    const began = performance.now();
    const working = new Client({ endpoints: node.endpoint }).lock("a", { ttl }, async (lock) => {
      node.answer = () => HANG;
      // The timers of a lock do not keep the process alive.
      const alive = setTimeout(() => {}, 60_000);
      await once(lock.signal, "abort");
      clearTimeout(alive);
      assert.ok(lock.signal.reason instanceof LockLost);
      assert.deepEqual([lock.lost, lock.remaining()], [true, 0]);
      assert.throws(() => lock.raiseIfLost(), LockLost);
    });
    await assert.rejects(working, /no renewal was acknowledged/);
    // A third of the TTL is left to stop.
    assert.ok(performance.now() - began > 600 * ttl);
  });
});

test("trust ends early enough for both clocks, counted from the moment of sending", async (t) => {
  // 1 % and 50 ms less, and a third of the rest to stop.
  const trust = 19_750 - clock.step;
  assert.ok(Math.abs(heldUntil(1_000, 20_000) - (1_000 + trust * 2 / 3)) < 1);
  assert.equal(heldUntil(1_000, 20), 1_000);
  assert.equal(heldUntil(1_000, null), Infinity);
  // A wait counts with the rate error of both clocks.
  assert.ok(Math.abs(heldUntil(0, 20_000, 5_000) - heldUntil(0, 20_000) - 4_950) < 1);

  const node = await start(t, async (heard) => {
    await sleep(300);
    return healthy(heard);
  });
  const lock = await new Client({ endpoints: node.endpoint }).acquire("a", { ttl: 20 });
  const until = performance.now() + lock.remaining() * 1_000;
  assert.ok(until <= node.heard.at(-1).at + trust * 2 / 3 + clock.step);
});

test("the clock of trust runs as fast as the monotonic one", async () => {
  const [before, began] = [performance.now(), clock.now()];
  await sleep(200);
  const ended = clock.now();
  assert.ok(ended - began >= 199 - clock.step);
  assert.ok(ended - began <= performance.now() - before + clock.step + 1);
});

test("a clock that jumps over a suspension ends trust at once", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  const [seen, told] = [await client.acquire("a"), await client.acquire("b")];
  const { signal } = told;
  const resumedAt = clock.now() + 60_000;
  t.mock.method(clock, "now", () => resumedAt);
  assert.equal(seen.lost, true, "each look compares the clock");
  // Timers that stood still meanwhile are short.
  const alive = setTimeout(() => {}, 60_000);
  await once(signal, "abort");
  clearTimeout(alive);
  t.mock.restoreAll();
  assert.equal(seen.lost, true, "a loss is final");
  await assert.rejects(seen.release(), LockLost);
});

test("a program that blocked its event loop for too long sees the loss at once", async (t) => {
  const client = new Client({ endpoints: (await start(t)).endpoint });
  const locks = [await client.acquire("a", { ttl: 5 }), await client.acquire("b", { ttl: 5 })];
  // As a program passes them on.
  const [first, second] = locks.map((lock) => lock.signal);
  assert.deepEqual([first.aborted, second.aborted], [false, false]);
  const resumedAt = clock.now() + 60_000;
  t.mock.method(clock, "now", () => resumedAt);
  assert.equal(first.aborted, true);
  assert.throws(() => second.throwIfAborted(), LockLost);
});

test("a lock that is taken away is lost with the reason", async (t) => {
  await patiently([1, 5, 25], async (ttl) => {
    const node = await start(t);
    const working = new Client({ endpoints: node.endpoint }).lock("a", { ttl }, async (lock) => {
      node.answer = () => problem("lease-gone", 410, { how: "forced" });
      await sleep(60_000, null, { signal: lock.signal });
    });
    // The work ended by an error that has the loss as its cause.
    await assert.rejects(working, { name: "LockLost", message: /by force/ });
  });
});

test("a loss that only the release learns of is reported", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  const working = client.lock("a", () => {
    node.answer = () => problem("lease-gone", 410, { how: "forced" });
  });
  await assert.rejects(working, LockLost);
});

test("the error of the work wins over a loss", async (t) => {
  const node = await start(t);
  const working = new Client({ endpoints: node.endpoint }).lock("a", () => {
    node.answer = () => problem("lease-gone", 410, { how: "forced" });
    throw new RangeError("of the work");
  });
  await assert.rejects(working, RangeError);
});

test("a renewal that one node refuses while another hangs is repeated", async (t) => {
  const replies = [problem("quota-exceeded", 429)];
  const late = { status: 200, body: lease(1) };
  const hung = await start(t, ({ path }) => (path.includes("renew") ? HANG : late));
  const busy = await start(t, (heard) => replies.pop() ?? healthy(heard));
  const client = new Client({ endpoints: [hung.endpoint, busy.endpoint] });
  // The grant is heard of so late that it counts after a renewal alone.
  (await client.acquire("a", { ttl: 6 })).raiseIfLost();
});

test("a refusal that may pass costs no lock", async (t) => {
  await patiently([2, 20], async (ttl) => {
    const node = await start(t);
    await new Client({ endpoints: node.endpoint }).lock("a", { ttl }, async (lock) => {
      node.answer = () => problem("quota-exceeded", 429);
      await eventually("a renewal is refused", () => node.asked("POST", "renew").length > 0);
      node.answer = healthy;
      const count = node.heard.length;
      await eventually("it is renewed", () => node.heard.length > count + 1);
      assert.equal(lock.lost, false);
    });
  });
});

test("a release without an answer is no error, and tells a warning", async (t) => {
  await patiently([0.3, 3, 30], async (timeout) => {
    const node = await start(t);
    const warned = once(process, "warning");
    await new Client({ endpoints: node.endpoint, timeout }).lock("a", () => {
      node.answer = () => HANG;
    });
    const [{ name, message }] = await warned;
    assert.deepEqual([name, /held until the TTL ends/.test(message)], ["OarlockWarning", true]);
  });
});

test("a lock is released once, also by `await using`", async (t) => {
  const node = await start(t);
  const lock = await new Client({ endpoints: node.endpoint }).acquire("a");
  await Promise.all([lock[Symbol.asyncDispose](), lock.release()]);
  assert.equal(node.asked("DELETE", "/v1/leases/").length, 1);
  assert.deepEqual([lock.lost, lock.signal.aborted, lock.remaining()], [false, false, 0]);
  assert.throws(() => lock.raiseIfLost(), /released already/);
});
