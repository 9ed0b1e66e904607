// The backoff after a rate rejection. The conformance suite has the cases that all clients share.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../src/index.mjs";
import { RateBackoff } from "../src/rate.js";
import { eventually, problem, start } from "./mock-node.js";

test("aborted call is not sent again", async (t) => {
  const calls = [
    (client, signal) => client.acquire("a", { signal }),
    (client, signal) => client.campaign("a", { signal }),
    (client, signal) => client.holder("b").acquire("a", { ttl: 60, signal }),
    (client, signal) => client.holder("b").acquire("a", { ttl: 60, wait: 60, signal }),
  ];
  for (const call of calls) {
    const delays = t.mock.method(RateBackoff.prototype, "nextDelay");
    const node = await start(t, () => problem("quota-exceeded", 429, { retry_after_ms: 10_000 }));
    const stop = new AbortController();
    const calling = call(new Client({ endpoints: node.endpoint }), stop.signal);
    await eventually("it is rejected", () => delays.mock.callCount());
    const began = performance.now();
    stop.abort(new Error("given up"));
    await assert.rejects(calling, /given up/);
    assert.ok(performance.now() - began < 2_900, "no cleanup is pending");
    assert.equal(node.received.length, 1);
    delays.mock.restore();
  }
});

test("delay is bounded and has jitter", () => {
  const [backoff, rejection] = [new RateBackoff(), { problem: { retry_after_ms: 1e12 } }];
  const delays = Array.from({ length: 100 }, () => backoff.nextDelay(rejection, Infinity));
  assert.ok(new Set(delays).size > 1 && Math.max(...delays) <= 11_000);
});
