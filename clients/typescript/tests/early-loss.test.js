// Locks that are lost before the program receives them.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, LockLost } from "../src/index.mjs";
import { eventually, healthy, lease, start } from "./mock-node.js";

/** Grants and renewals succeed, but leave no time to use the lock. */
function late({ path }) {
  const body = lease(0, { released: true });
  return { status: 200, body: path === "/v1/locks" ? { leases: [body] } : body };
}

for (const [method, names] of [["lock", "a"], ["locks", ["a"]]]) {
  test(`${method} does not start the work under a lost lock`, async (t) => {
    const node = await start(t, late);
    const client = new Client({ endpoints: node.endpoint });
    await assert.rejects(client[method](names, () => assert.fail("the work ran")), LockLost);
    await eventually("the lease is released", () => node.requests("DELETE", "leases").length > 0);
  });
}

test("campaign continues if its grant is already lost", async (t) => {
  const node = await start(t, (received) => {
    const isFirstGrant = node.requests("DELETE", "leases").length === 0;
    return isFirstGrant ? late(received) : healthy(received);
  });
  const leadership = await new Client({ endpoints: node.endpoint }).campaign("a");
  assert.equal(leadership.lost, false);
  await leadership.release();
});

test("acquire returns a lock that reports the loss", async (t) => {
  const node = await start(t, late);
  const lock = await new Client({ endpoints: node.endpoint }).acquire("a");
  assert.ok(lock.ended.aborted);
  await assert.rejects(lock.release(), LockLost);
});
