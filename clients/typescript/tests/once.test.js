// `once`: the requests that the client sends, and the handling of rejections.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, LockHeld } from "../src/index.js";
import { problem, start } from "./mock-node.js";

const nothing = () => {};

test("once requests a min hold and no name or wait", async (t) => {
  const node = await start(t);
  process.env.OARLOCK_AS = "all machines";
  const client = new Client({ endpoints: node.endpoint });
  delete process.env.OARLOCK_AS;
  assert.equal(await client.once("a", 600, { owner: "b" }, nothing), true);
  const { min_hold_ms, as, wait_ms, owner } = node.received[0].body;
  assert.deepEqual([min_hold_ms, as, wait_ms, owner], [540_000, undefined, undefined, "b"]);
});

test("once skips only when its own lock is held", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  const inner = new LockHeld("inside the work", { type: "lock-held" });
  await assert.rejects(client.once("a", 600, () => Promise.reject(inner)), inner);
  node.handler = () => problem("lock-held", 409);
  assert.equal(await client.once("a", 600, assert.fail), false);
  node.handler = () => problem("frozen", 409);
  await assert.rejects(client.once("a", 600, assert.fail), { type: "frozen" });
});

test("invalid arguments of once do not consume the tick", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  await assert.rejects(client.once("a", 600), /function/);
  await assert.rejects(client.once("a", 0, nothing), /every/);
  await assert.rejects(client.once("a", 600, { wait: 60 }, nothing), /no `wait`/);
  await assert.rejects(client.once("a", 600, { terms: { minHold: 1 } }, nothing), /no `minHold`/);
  assert.deepEqual(node.received, []);
});
