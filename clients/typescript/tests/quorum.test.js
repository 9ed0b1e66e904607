// Messages when two nodes are down, and the third has no leader or is starting.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, UnknownOutcome, Unreachable } from "../src/index.mjs";
import { eventually, HANG, problem, refusing, start, withEscalation } from "./mock-node.js";

/** The ways in which the last node fails, with the errors that they cause. */
const SURVIVORS = [
  [HANG, UnknownOutcome, /may have lost its quorum/],
  [problem("no-leader", 503), Unreachable, /no reachable node has a leader with a quorum/],
];

async function endpointsWith(t, survivor) {
  return [survivor.endpoint, await refusing(t), await refusing(t)];
}

test("failed call names a lost quorum", async (t) => {
  await withEscalation([0.3, 3, 30], async (timeout) => {
    for (const [reply, kind, message] of SURVIVORS) {
      const endpoints = await endpointsWith(t, await start(t, () => reply));
      const error = await new Client({ endpoints, timeout }).acquire("a").catch((error) => error);
      assert.ok(error instanceof kind, error);
      assert.match(error.message, message);
    }
  });
});

test("failed call shows the reason of a starting node", async (t) => {
  const reply = problem("not-ready", 503, { starting: true, detail: "waiting to bootstrap" });
  await withEscalation([0.3, 3, 30], async (timeout) => {
    const endpoints = await endpointsWith(t, await start(t, () => reply));
    for (const call of [(it) => it.acquire("a"), (it) => it.inspect("a"), (it) => it.status()]) {
      const error = await call(new Client({ endpoints, timeout })).catch((error) => error);
      assert.ok(error instanceof Unreachable, error);
      assert.match(error.message, /waiting to bootstrap/);
      assert.doesNotMatch(error.message, /check the endpoints/);
    }
  });
});

test("lost lock names a lost quorum", async (t) => {
  await withEscalation([1, 4, 15], async (ttl) => {
    for (const [reply, , message] of SURVIVORS) {
      const survivor = await start(t);
      const endpoints = await endpointsWith(t, survivor);
      const lock = await new Client({ endpoints }).acquire("a", { ttl });
      survivor.handler = () => reply;
      await eventually("the lock is lost", () => lock.lost);
      assert.match(lock.signal.reason.message, message);
    }
  });
});
