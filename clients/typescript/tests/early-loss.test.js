// Grants that are already lost when they arrive.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { Client, LockLost, UnknownOutcome } from "../src/index.mjs";
import { eventually, HANG, lease, problem, start, withEscalation } from "./mock-node.js";

/** Grants and renews leases with this many milliseconds left. */
function grant({ path }, remaining) {
  const body = lease(remaining, { released: true });
  return { status: 200, body: path === "/v1/locks" ? { leases: [body] } : body };
}

function acquires(node) {
  return node.requests("POST", "/v1/locks");
}

/** Starts a node whose first grant has no time left. */
async function lateOnce(t, renewal = (received) => grant(received, 0)) {
  const node = await start(t, (received) => {
    if (acquires(node).length > 1) {
      return grant(received, 30_000);
    }
    return received.path.endsWith("/renew") ? renewal(received) : grant(received, 0);
  });
  return node;
}

function collectWarnings(t) {
  const warnings = [];
  const listener = ({ message }) => warnings.push(message);
  process.on("warning", listener);
  t.after(() => process.off("warning", listener));
  return warnings;
}

const CALLS = {
  acquire: (client) => client.acquire("a"),
  "acquire with a wait": (client) => client.acquire("a", { wait: 0.05 }),
  acquireAll: (client) => client.acquireAll(["a"]),
  lock: (client, work) => client.lock("a", work),
  locks: (client, work) => client.locks(["a"], work),
};

for (const [name, call] of Object.entries(CALLS)) {
  test(`${name} releases a lost grant and tries again`, async (t) => {
    const warnings = collectWarnings(t);
    const node = await lateOnce(t);
    const check = (lock) => assert.equal(lock?.lost ?? false, false);
    check(await call(new Client({ endpoints: node.endpoint, timeout: 60 }), check));

    const [first, second] = acquires(node);
    assert.notEqual(first.body.request_id, second.body.request_id);
    assert.ok(node.requests("DELETE", "leases")[0].at < second.at);
    await nextTurn();
    assert.deepEqual(warnings, []);
  });

  test(`${name} fails with an unknown outcome if every grant is lost`, async (t) => {
    await withEscalation([0.6, 3, 30], async (timeout) => {
      const node = await start(t, (received) => grant(received, 0));
      const client = new Client({ endpoints: node.endpoint, timeout });
      await assert.rejects(call(client, () => assert.fail("the work ran")), (error) => {
        assert.match(error.message, /no work has started; use a longer TTL/);
        const expected = name.startsWith("lock")
          ? ["lock-lost", "LockLost", true]
          : ["unknown-outcome", "UnknownOutcome", false];
        assert.deepEqual([error.code, error.name, "reason" in error], expected);
        return error instanceof UnknownOutcome && error instanceof LockLost;
      });
      assert.equal(node.requests("DELETE", "leases").length, acquires(node).length);
    });
  });
}

test("grant is retried if its first renewal hangs or finds it expired", async (t) => {
  const warnings = collectWarnings(t);
  for (const renewal of [HANG, problem("lease-gone", 410, { how: "expired" })]) {
    const node = await lateOnce(t, () => renewal);
    const client = new Client({ endpoints: node.endpoint, timeout: 60 });
    await (await client.acquire("a", { ttl: 0.5 })).release();
    assert.equal(acquires(node).length, 2);
  }
  await nextTurn();
  assert.deepEqual(warnings, []);
});

/** Bounds a test in which a call would otherwise wait for a TTL or a timeout of an hour. */
const BOUNDED = { timeout: 120_000 };

for (const renewal of [HANG, problem("quota-exceeded", 429)]) {
  const fault = renewal === HANG ? "hangs" : "is rejected";
  test(`held grant is returned at the deadline if its renewal ${fault}`, BOUNDED, async (t) => {
    await withEscalation([0.3, 3, 30], async (timeout) => {
      const node = await start(t, (received) => {
        return received.path.endsWith("/renew") ? renewal : grant(received, 3_000_000);
      });
      const client = new Client({ endpoints: node.endpoint, timeout });
      await client.lock("a", { ttl: "1h" }, (lock) => assert.equal(lock.lost, false));
      assert.equal(acquires(node).length, 1);
      assert.ok(node.requests("POST", "renew").length > 0);
    });
  });
}

for (const stage of ["acquire", "release"]) {
  test(`${stage} after a late grant gets only the rest of the deadline`, async (t) => {
    await withEscalation([1, 5, 30], async (timeout) => {
      const began = performance.now();
      const node = await start(t, async (received) => {
        if (node.received.length === 1) {
          await eventually("half the time is up", () => performance.now() > began + timeout * 500);
        }
        const hangs = stage === "release"
          ? received.method === "DELETE"
          : acquires(node).length > 1;
        return hangs ? HANG : grant(received, 0);
      });
      const acquiring = new Client({ endpoints: node.endpoint, timeout }).acquire("a");
      await assert.rejects(acquiring, { code: "unknown-outcome", message: /no work has started/ });
      assert.ok(performance.now() - began < timeout * 1_400);
    });
  });
}

test("grant that was released by its holder name is not retried", async (t) => {
  const node = await lateOnce(t, () => problem("lease-gone", 410, { how: "released" }));
  const acquiring = new Client({ endpoints: node.endpoint }).acquire("a", { as: "b" });
  await assert.rejects(acquiring, { type: "lease-gone" });
});

for (const [type, wait] of [["lock-held", 0], ["wait-timeout", 0.05]]) {
  test(`${type} after a late grant is reported as the late grant`, async (t) => {
    const node = await start(t, (received) => {
      return acquires(node).length > 1 ? problem(type, 409) : grant(received, 0);
    });
    const client = new Client({ endpoints: node.endpoint, timeout: 60 });
    await assert.rejects(client.acquire("a", { wait }), (error) => {
      assert.match(error.message, /no work has started/);
      return error instanceof UnknownOutcome && error.cause.type === type;
    });
    await assert.rejects(client.acquire("a", { wait }), { type });
  });
}

test("campaign continues after a lost grant", async (t) => {
  const leadership = await new Client({ endpoints: (await lateOnce(t)).endpoint }).campaign("a");
  assert.equal(leadership.lost, false);
  await leadership.release();
});

test("named holder tries again without releasing a lost grant", async (t) => {
  const node = await lateOnce(t);
  await new Client({ endpoints: node.endpoint, timeout: 60 }).holder("b").acquire("a", { ttl: 30 });
  assert.deepEqual(node.received.map(({ path }) => path), ["/v1/locks/a", "/v1/locks/a"]);
});

for (const wait of [0, 0.001]) {
  test(`named holder with wait ${wait} treats an expired grant as late`, async (t) => {
    await withEscalation([0.6, 3, 30], async (timeout) => {
      const node = await start(t, () => problem("lease-gone", 410, { how: "expired" }));
      const holder = new Client({ endpoints: node.endpoint, timeout }).holder("b");
      await assert.rejects(holder.acquire("a", { ttl: 30, wait }), {
        code: "unknown-outcome",
        message: /no work has started/,
      });
      assert.ok(acquires(node).length > 1);
      assert.equal(node.received.length, acquires(node).length);
    });
  });
}

test("abort ends the retries of lost grants", async (t) => {
  const stop = new AbortController();
  const node = await start(t, (received) => {
    if (received.method === "DELETE") {
      stop.abort();
    }
    return grant(received, 0);
  });
  const campaign = new Client({ endpoints: node.endpoint }).campaign("a", { signal: stop.signal });
  await assert.rejects(campaign, { name: "AbortError" });
  assert.equal(acquires(node).length, 1);
});

test("other unknown outcomes are not instances of LockLost", () => {
  assert.equal(new UnknownOutcome("a") instanceof LockLost, false);
  assert.equal(new LockLost("a") instanceof LockLost, true);
});
