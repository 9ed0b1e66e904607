// Waiting in the queue.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../src/index.mjs";
import {
  events,
  eventually,
  HANG,
  healthy,
  lease,
  overrideTimeouts,
  problem,
  start,
  withEscalation,
} from "./mock-node.js";

const PLACE = { lock: "a", lease_id: "2e".repeat(16), position: 1 };

/** Starts a node whose lock is held. `stream` handles the requests that wait. */
async function queue(test, stream) {
  return await start(test, (received) => {
    return received.headers.accept === "text/event-stream" ? stream(received) : healthy(received);
  });
}

function refused(type, status, more) {
  return events([["refused", problem(type, status, more).body]]);
}

test("wait fails over with the same request id", async (t) => {
  await withEscalation([300, 3_000, 20_000], async (streamIdle) => {
    overrideTimeouts(t, { streamIdle });
    const nodes = [
      await queue(t, () => events([["queued", { ...PLACE, position: 2 }]], "cut")),
      await queue(t, () => events([], "hang")),
      await queue(t, () => HANG),
      await queue(t, () => refused("shutting-down", 503)),
      await queue(t, () => events([["granted", lease()]])),
    ];
    const places = [];
    const client = new Client({ endpoints: nodes.map((node) => node.endpoint) });
    const options = { wait: 60, onWait: (place) => places.push(place.position) };
    assert.equal(await client.lock("a", options, (lock) => lock.token), 7);
    assert.deepEqual([...new Set(places)], [2]);
    const waits = nodes.flatMap((node) => node.received).filter(({ body }) => "wait_ms" in body);
    const ids = new Set(waits.map(({ body }) => body.request_id));
    assert.ok(nodes.every((node) => node.received.length > 0));
    assert.deepEqual([ids.size, waits[0].body.grace_ms], [1, 20_000]);
  });
});

test("wait shows the error of a gateway while it retries", async (t) => {
  const denied = { status: 403, body: "denied by the gateway", type: "text/plain" };
  const replies = [events([["queued", PLACE]], "cut")];
  const node = await queue(t, () => replies.pop() ?? denied);
  const warnings = [];
  const listener = ({ message }) => message.includes(node.endpoint) && warnings.push(message);
  process.on("warning", listener);
  t.after(() => process.off("warning", listener));

  const waiting = new Client({ endpoints: node.endpoint }).campaign("a");
  await eventually("it has warned", () => warnings.some((it) => it.includes(denied.body)));
  const { length } = node.received;
  await eventually("it is retried", () => node.received.length > length + 2);
  node.handler = healthy;
  await (await waiting).release();
  assert.ok(warnings.length < node.received.length - 3, "equal errors share a warning");
});

test("fresh grant after a wait needs no renewal or new connection", async (t) => {
  const node = await queue(t, () => events([["granted", lease()]]));
  const client = new Client({ endpoints: node.endpoint });
  for (let round = 0; round < 3; round++) {
    await client.lock("a", { wait: 60 }, () => {});
  }
  assert.equal(node.requests("POST", "renew").length, 0);
  assert.ok(node.connections < 4, `${node.connections} connections for 6 requests`);
});

test("grant is returned although the stream stays open", async (t) => {
  const node = await queue(t, () => events([["granted", lease()]], "hang"));
  const client = new Client({ endpoints: node.endpoint });
  assert.equal(await client.lock("a", { wait: 60 }, (lock) => lock.token), 7);
});

test("rejected stream falls back to a plain request", async (t) => {
  await withEscalation([300, 3_000, 20_000], async (streamIdle) => {
    overrideTimeouts(t, { streamIdle });
    const replies = [HANG];
    const node = await start(t, (received) => {
      const isStream = received.headers.accept === "text/event-stream";
      return isStream ? problem("quota-exceeded", 429) : replies.pop() ?? healthy(received);
    });
    const lock = await new Client({ endpoints: node.endpoint }).acquire("a", { wait: 60 });
    assert.equal(lock.token, 7);
    const waits = node.requests("POST", "/v1/locks/").map(({ body }) => body);
    assert.ok(waits.length >= 4 && waits.every((body) => body.wait_ms === 60_000));
    assert.equal(new Set(waits.map((body) => body.request_id)).size, 1);
    node.handler = () => problem("quota-exceeded", 429);
    const refused = new Client({ endpoints: node.endpoint }).acquire("a", { wait: 60 });
    await assert.rejects(refused, { name: "Refused", type: "quota-exceeded" });
  });
});

test("plain wait stays open until another node responds", async (t) => {
  await withEscalation([200, 2_000, 10_000], async (idle) => {
    overrideTimeouts(t, { streamIdle: idle, hedgeDelay: idle });
    const replies = [problem("quota-exceeded", 429), HANG];
    let wasClosed;
    const node = await start(t, (received) => {
      wasClosed = node.received[1]?.socket.destroyed;
      return replies.shift() ?? healthy(received);
    });
    const hung = await start(t, () => HANG);
    const client = new Client({ endpoints: [node.endpoint, hung.endpoint] });
    await client.lock("a", { wait: 60 }, () => assert.equal(wasClosed, false));
    await eventually("the old request is closed", () => node.received[1].socket.destroyed);
  });
});

test("aborted wait leaves the queue immediately", async (t) => {
  const node = await queue(t, () => events([["queued", PLACE]], "hang"));
  const stop = new AbortController();
  const reason = new Error("enough");
  const options = { wait: 60, signal: stop.signal, onWait: () => stop.abort(reason) };
  const waiting = new Client({ endpoints: node.endpoint }).acquire("a", options);
  await assert.rejects(waiting, (error) => error === reason);
  assert.equal(node.requests("DELETE", PLACE.lease_id).length, 1);
});

test("abort of a wait whose whole response has arrived does not crash the process", async (t) => {
  const node = await queue(t, () => events([["queued", PLACE], ["granted", lease()]]));
  const client = new Client({ endpoints: node.endpoint });
  // The abort must fall between the last byte of the response and its `end` event.
  for (let ticks = 0; ticks < 20; ticks++) {
    const stop = new AbortController();
    const onWait = async () => {
      for (let tick = 0; tick < ticks; tick++) {
        await undefined;
      }
      stop.abort();
    };
    await client.lock("a", { wait: 60, signal: stop.signal, onWait }, () => {})
      .catch((error) => assert.equal(error, stop.signal.reason));
  }
});

test("grant during cancellation is released", async (t) => {
  const stop = new AbortController();
  for (const wait of [0, 60]) {
    const controller = wait === 0 ? stop : new AbortController();
    const node = await start(t, (received) => {
      if (received.method === "POST") {
        controller.abort();
      }
      const isStream = received.headers.accept === "text/event-stream";
      return isStream ? events([["granted", lease()]]) : healthy(received);
    });
    const client = new Client({ endpoints: node.endpoint });
    const acquiring = client.acquire("a", { wait, signal: controller.signal });
    await assert.rejects(acquiring, { name: "AbortError" });
    assert.equal(node.requests("DELETE", "/v1/leases/").length, 1);
  }
  const node = await start(t);
  const late = new Client({ endpoints: node.endpoint }).acquire("a", { signal: stop.signal });
  await assert.rejects(late, { name: "AbortError" });
  assert.equal(node.received.length, 0, "nothing is sent for a caller that gave up before");
});

test("abort returns promptly when no node responds", async (t) => {
  const node = await start(t, () => HANG);
  const stop = new AbortController();
  const client = new Client({ endpoints: node.endpoint, timeout: 0.5 });
  const waiting = client.acquire("a", { wait: 60, signal: stop.signal });
  await eventually("it is asked", () => node.received.length > 0);
  stop.abort();
  await assert.rejects(waiting, { name: "AbortError" });
});

test("error or rejection in onWait ends the wait", async (t) => {
  const failures = [() => {
    throw new RangeError("of the program");
  }, () => Promise.reject(new RangeError("of the program"))];
  for (const onWait of failures) {
    const node = await queue(t, () => events([["queued", PLACE]], "hang"));
    const waiting = new Client({ endpoints: node.endpoint }).acquire("a", { wait: 60, onWait });
    await assert.rejects(waiting, RangeError);
    assert.equal(node.requests("DELETE", PLACE.lease_id).length, 1);
  }
});

// It also exceeds the longest delay of a timer in Node.
test("wait of years is one request", async (t) => {
  const node = await queue(t, async () => {
    await sleep(20);
    return events([["granted", lease()]]);
  });
  await new Client({ endpoints: node.endpoint }).acquire("a", { wait: Infinity });
  const waits = node.requests("POST", "/v1/locks/").map(({ body }) => body.wait_ms);
  assert.deepEqual(waits, [3_660 * 86_400_000]);
});

test("aborted multi-lock wait leaves all queues", async (t) => {
  const places = ["a", "b"].map((lock, at) => ({ ...PLACE, lock, lease_id: `${at}e`.repeat(16) }));
  const node = await queue(t, () => events(places.map((place) => ["queued", place]), "hang"));
  const stop = new AbortController();
  const onWait = ({ lock }) => lock === "b" && stop.abort();
  const client = new Client({ endpoints: node.endpoint });
  const waiting = client.acquireAll(["a", "b"], { wait: 60, signal: stop.signal, onWait });
  await assert.rejects(waiting, { name: "AbortError" });
  assert.equal(node.requests("DELETE", "/v1/leases/").length, 2);
});
