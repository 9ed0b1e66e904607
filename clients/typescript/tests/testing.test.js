// `oarlock/testing`. The same tests run against the fake and the real cluster, which shows that the
// fake is faithful. They also cover the features that need a cluster's behavior.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { after, test } from "node:test";
import { inspect } from "node:util";

import { Client, LockHeld } from "../src/index.mjs";
import { fakeCluster, startCluster } from "../src/testing/index.mjs";
import { eventually } from "./mock-node.js";

/** Starts an acquire, and returns once it is queued. */
async function enqueue(acquire) {
  let granted;
  await new Promise((onWait, reject) => {
    granted = acquire({ wait: "10m", onWait });
    granted.catch(reject);
  });
  return { granted };
}

const CASES = {
  async "hold blocks the application until its release"(cluster, client, name) {
    const other = await cluster.hold(name, "worker-2");
    assert.deepEqual((await cluster.held())[name], ["worker-2"]);
    const rejection = { name: "LockHeld", code: "lock-held", owners: ["worker-2"] };
    await assert.rejects(client.acquire(name), { ...rejection, heldByCaller: false });
    await assert.rejects(client.acquire(name, { wait: "20ms" }), { code: "wait-timeout" });
    await other.release();
    assert.ok(await client.lock(name, (lock) => lock.token > other.token));
  },

  async "only an acquire that waits may have another permit limit"(_cluster, client, name) {
    await client.lock(name, { limit: 2 }, async () => {
      await assert.rejects(client.acquire(name, { limit: 3 }), { code: "permit-limit-differs" });
      await client.lock(name, { limit: 3, wait: "1m" }, () => {});
    });
  },

  async "lose is noticed immediately, with its reason"(cluster, client, name) {
    const lock = await client.acquire(name, { ttl: "1h" });
    await cluster.lose(name, "runner died");
    assert.equal(lock.lost, true);
    const loss = { code: "lock-lost", reason: "runner died", message: /runner died/ };
    await assert.rejects(lock.release(), loss);
    await client.lock(name, () => {});
    await assert.rejects(cluster.lose(name), /not held/);
  },

  async "force release starts a lock-delay"(_cluster, client, name) {
    const lock = await client.acquire(name, { ttl: "1h" });
    await client.forceRelease(name, { reason: "test", token: lock.token });
    await assert.rejects(lock.release(), { reason: "test" });
    await assert.rejects(client.acquire(name), LockHeld);
  },

  async "nested acquire reports the self-conflict"(cluster, client, name) {
    await client.lock(name, async () => {
      const conflict = { heldByCaller: true, message: /this process.*not reentrant/ };
      await assert.rejects(client.acquire(name), conflict);
      await assert.rejects(cluster.client().acquire(name, { wait: "20ms" }), conflict);
      await assert.rejects(client.acquireAll([`${name}-b`, name]), conflict);
    });
  },

  async "waiters are granted in order"(_cluster, client, name) {
    const first = await client.acquire(name);
    const order = [];
    const waits = [];
    for (const number of [1, 2, 3]) {
      waits.push(await enqueue((it) => client.lock(name, it, () => order.push(number))));
    }
    await first.release();
    await Promise.all(waits.map(({ granted }) => granted));
    assert.deepEqual(order, [1, 2, 3]);
  },

  async "once runs a tick one time"(cluster, client, name) {
    assert.equal(await client.once(name, "365d", () => {}), true);
    assert.equal(await client.once(name, "365d", assert.fail), false);
    const lost = `${name}-lost`;
    await assert.rejects(client.once(lost, "365d", () => cluster.lose(lost)), { name: "LockLost" });
    await assert.rejects(client.once(lost, "365d", assert.fail), { code: "tick-failed" });
  },

  async "watch reports only its lock or prefix"(_cluster, client, name) {
    const fromRevision = (await client.inspect(name)).revision + 1;
    for (const lock of [`${name}/child`, name]) {
      await client.lock(lock, () => {});
    }
    for (const [target, lock] of [[name, name], [`${name}/`, `${name}/child`]]) {
      const seen = [];
      for await (const event of client.watch(target, { fromRevision })) {
        if (seen.push([event.type, event.lock]) === 2) break;
      }
      assert.deepEqual(seen, [["granted", lock], ["released", lock]]);
    }
  },

  async "observer follows the leader"(_cluster, client, name) {
    const stop = new AbortController();
    const leaders = client.observe(name, { signal: stop.signal });
    assert.equal((await leaders.next()).value, null);
    const lock = await client.campaign(name, { owner: "a", reason: "serving" });
    const leader = { owner: "a", token: lock.token, metadata: { reason: "serving" } };
    assert.deepEqual([(await leaders.next()).value, await client.leader(name)], [leader, leader]);
    await lock.release();
    assert.equal((await leaders.next()).value, null);
    const pending = leaders.next();
    stop.abort();
    await assert.rejects(pending, { name: "AbortError" });
  },

  async "logged lock shows its state but no lease ID"(_cluster, client, name) {
    await client.lock(name, (lock) => {
      const shown = inspect(lock, { breakLength: Infinity, showHidden: true });
      assert.ok(shown.startsWith(`Lock { name: '${name}', token: ${lock.token}, state: 'held'`));
      assert.ok(!shown.includes(lock.leaseId));
    });
  },
};

const real = await startCluster();
after(() => real.close());

for (const [kind, cluster] of [["fake", fakeCluster()], ["real", real]]) {
  for (const [index, [title, run]] of Object.entries(CASES).entries()) {
    test(`${kind}: ${title}`, () => run(cluster, cluster.client(), `case-${index}-lock`));
  }
}

test("fake rejects what it does not support", async () => {
  const client = fakeCluster().client();
  const calls = [
    () => client.acquire("a", { terms: { build: 7 } }),
    () => client.holder("run").acquire("a", { ttl: 60 }),
    () => client.status(),
  ];
  for (const call of calls) {
    await assert.rejects(call, /does not support.*startCluster/);
  }
  await assert.rejects(client.acquire("a//b"), { code: "bad-name" });
});

test("outage affects clients but not controls", async () => {
  const cluster = fakeCluster();
  const lock = await cluster.client().acquire("a", { ttl: "1h" });
  assert.throws(() => cluster.startOutage("down"), /unknown outage/);

  cluster.startOutage("lost-responses");
  await assert.rejects(cluster.client({ timeout: 0.1 }).inspect("a"), { name: "Unreachable" });
  await cluster.lose("a");
  await cluster.hold("a", "anna");
  assert.deepEqual(await cluster.held(), { a: ["anna"] });
  assert.ok(!lock.signal.aborted, "the holder cannot learn of the loss during the outage");

  cluster.endOutage();
  await assert.rejects(lock.release(), { name: "LockLost" });
});

test("closing the fake ends its waits", async () => {
  const cluster = fakeCluster();
  await cluster.hold("a");
  const { granted } = await enqueue((options) => cluster.client().acquire("a", options));
  await cluster.close();
  await assert.rejects(granted, /fake cluster is closed/);
});

test("fixture explains a missing binary", async () => {
  await assert.rejects(startCluster({ binary: "/nonexistent/oarlock" }), /set OARLOCK_BIN/);
});

test("fixture stops when the test process is killed", async () => {
  const program = `require("oarlock/testing").startCluster().then(({ endpoints }) => {
    process.stdout.write(endpoints, () => process.kill(process.pid, "SIGKILL"));
  })`;
  const options = { cwd: new URL("..", import.meta.url), stdio: ["ignore", "pipe", "inherit"] };
  const [endpoints] = await once(spawn(process.execPath, ["-e", program], options).stdout, "data");
  const client = new Client({ endpoints: String(endpoints) });
  await eventually("the node has stopped", () => client.status().then(() => false, () => true));
});
