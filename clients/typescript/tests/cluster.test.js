// Tests against a real cluster.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { after, test } from "node:test";

import { Client, LockHeld, LockLost, Refused, WaitTimeout } from "../src/index.mjs";
import { startCluster } from "../src/testing/index.mjs";
import { eventually, withEscalation } from "./mock-node.js";

const cluster = await startCluster();
after(() => cluster.close());
const { endpoints } = cluster;
const client = new Client({ endpoints });
const fresh = () => `test/${randomUUID()}`;

test("lock excludes others until released", async () => {
  const name = fresh();
  const metadata = { job: "1482" };
  const token = await client.lock(name, { owner: "me", metadata }, async (lock) => {
    await assert.rejects(client.acquire(name), (error) => {
      return error instanceof LockHeld && error.owners[0] === "me";
    });
    await assert.rejects(client.acquire(name, { wait: 0.1 }), WaitTimeout);
    const { holders } = await client.inspect(name);
    assert.deepEqual([holders[0].token, holders[0].metadata], [lock.token, metadata]);
    return lock.token;
  });
  assert.equal((await client.inspect(name, { stale: true })).lock, name);
  assert.ok(await client.lock(name, (lock) => lock.token) > token);
});

test(
  "waiter gets the lock and an aborted waiter leaves the queue",
  async () => {
    const name = fresh();
    const held = await client.acquire(name);
    const [places, stop] = [[], new AbortController()];
    const onWait = (place) => places.push(place);
    const next = client.acquire(name, { wait: 60, onWait });
    await eventually("it is queued", () => places.length > 0);
    assert.deepEqual([places[0].lock, places[0].position], [name, 1]);
    const left = client.acquire(name, {
      wait: 60,
      signal: stop.signal,
      onWait: () => stop.abort(),
    });
    await assert.rejects(left, { name: "AbortError" });
    assert.equal((await client.inspect(name)).queue_length, 1);
    await held.release();
    const lock = await next;
    assert.ok(lock.token > held.token);
    await lock.release();
    assert.equal((await client.inspect(name)).held, false);
  },
);

test("multi-lock acquire supports mixed modes", async () => {
  const [one, two] = [fresh(), fresh()];
  await client.locks([one, { name: two, shared: true }], async (lock) => {
    assert.deepEqual(Object.keys(lock.tokens), [one, two]);
    assert.throws(() => lock.token, /use `tokens`/);
    await client.lock(two, { shared: true }, () => {});
    await assert.rejects(client.acquireAll([two, one]), LockHeld);
  });
  await client.lock(one, () => {});
});

test("permits enforce their limit", async () => {
  const name = fresh();
  await client.lock(name, { permits: 2, limit: 3 }, async () => {
    await client.lock(name, { limit: 3 }, () => {});
    await assert.rejects(client.acquire(name, { permits: 2, limit: 3 }), LockHeld);
    await assert.rejects(client.acquire(name, { limit: 4 }), { type: "permit-limit-differs" });
  });
});

test("special characters in names round-trip", async () => {
  const name = `${fresh()}/größe 100%?#&+`;
  await client.lock(name, async (lock) => {
    const found = [];
    for await (const state of client.list(name.slice(0, -1))) {
      found.push(state.lock);
    }
    assert.deepEqual(found, [name]);
    const taken = await client.forceRelease(name, { reason: "a+b & c", token: lock.token });
    assert.deepEqual(taken, [lock.token]);
    await assert.rejects(lock.release(), { name: "LockLost", message: /a\+b & c/ });
  }).catch((error) => assert.ok(error instanceof LockLost, error));
  await assert.rejects(client.acquire("a\u200bb"), (error) => {
    return error instanceof Refused && error.type === "bad-name";
  });
});

test("status comes from a ready node", async () => {
  const state = await client.status();
  assert.deepEqual([state.ready, state.members.length], [true, 1]);
});

test("lock does not keep the process alive and expires after it exits", async () => {
  await withEscalation([2, 20], async (ttl) => {
    const name = fresh();
    const program = `
      import { Client } from "oarlock";
      const lock = await new Client().acquire(process.argv[1], { ttl: ${ttl} });
      // Wait until a renewal is due. After that, nothing may keep the process alive.
      setTimeout(() => console.log(lock.lost), ${ttl * 350});
    `;
    const child = spawn(process.execPath, ["--input-type=module", "-e", program, name], {
      cwd: new URL("..", import.meta.url),
      env: { ...process.env, OARLOCK_ENDPOINTS: endpoints },
      stdio: ["ignore", "pipe", "inherit"],
    });
    const [code] = await once(child, "exit");
    assert.equal(code, 0);
    await client.lock(name, { wait: 60 }, () => {});
  });
});

test("manual run is an error for once and does not count as a tick", async () => {
  const name = fresh();
  const once = () => client.once(name, 366 * 86_400, () => {});
  await client.lock(name, () => assert.rejects(once(), LockHeld));
  assert.deepEqual([await once(), await once()], [true, false]);
  // The lock is available for a rerun immediately.
  await client.lock(name, () => {});
});
