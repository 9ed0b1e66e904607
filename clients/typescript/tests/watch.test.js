// Watches and observers when streams break.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../src/index.mjs";
import { overrideTimeouts, problem, start } from "./mock-node.js";

function stream(body, then) {
  return { status: 200, type: "text/event-stream", body, then };
}

function event(revision, type = "granted", lock = "a") {
  return `id: ${revision}\nevent: ${type}\ndata: ${JSON.stringify({ type, lock, revision })}\n\n`;
}

async function take(iterator, count) {
  const values = [];
  for await (const value of iterator) {
    if (values.push(value) === count) break;
  }
  return values;
}

test("watch resumes at another node after the last heartbeat", async (t) => {
  for (const [tail, then] of [["", "cut"], ["event: end\ndata: {}\n\n", "hang"], ["", "hang"]]) {
    overrideTimeouts(t, { streamIdle: tail === "" && then === "hang" ? 1_000 : 600_000 });
    const first = await start(t, () => stream(`${event(5)}id: 8\n: ping\n\n${tail}`, then));
    const second = await start(t, () => stream(event(9, "frozen", "/"), "hang"));
    const client = new Client({ endpoints: [first.endpoint, second.endpoint] });
    const seen = await take(client.watch("a"), 2);
    assert.deepEqual(seen.map(({ revision }) => revision), [5, 9]);
    assert.equal(second.received[0].path, "/v1/watch?prefix=a&from_revision=9");
  }
});

test("watch reports missed events as a gap", async (t) => {
  const gap = 'event: gap\ndata: {"oldest_revision":20}\n\n';
  const node = await start(t, ({ path }) => {
    return path.endsWith("from_revision=3")
      ? problem("revision-gone", 410)
      : stream(event(10) + gap + event(20), "hang");
  });
  const seen = await take(
    new Client({ endpoints: node.endpoint }).watch("a", { fromRevision: 3 }),
    4,
  );
  assert.deepEqual(seen.map(({ type }) => type), ["gap", "granted", "gap", "granted"]);
});

test("observer reads the lock again after a stream broke", async (t) => {
  // The last leader is that of a recreated cluster, which repeats the fencing token.
  const leaders = ["b", "c"].map((owner) => ({ owner, token: 9, metadata: {} }));
  const holders = [[], [leaders[0]], [leaders[0]], [leaders[1]]];
  const node = await start(t, ({ path }) => {
    return path.startsWith("/v1/watch")
      ? stream("id: 1\n: ping\n\n", "cut")
      : { status: 200, body: { lock: "a", holders: holders.shift() } };
  });
  const seen = await take(new Client({ endpoints: node.endpoint }).observe("a"), 3);
  assert.deepEqual(seen, [null, ...leaders]);
});

test("rejected watch throws", async (t) => {
  const node = await start(t, () => problem("forbidden", 403));
  const watch = new Client({ endpoints: node.endpoint }).watch("a/");
  await assert.rejects(watch.next(), { code: "forbidden" });
});
