// Responses that are not from a node, after the client has reached one.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../src/index.mjs";
import { events, eventually, healthy, lease, start, withEscalation } from "./mock-node.js";

const PAGES = [
  ...[200, 302, 401, 403, 404, 421, 429].map((status) => ({
    status,
    body: "<html>",
    type: "text/html",
  })),
  { status: 200, body: { status: "ok" } },
  { status: 404, body: { message: "no route" } },
  { status: 404, body: "", type: "text/event-stream" },
];

const CALLS = {
  inspect: (client) => client.inspect("a"),
  acquire: (client) => client.lock("a", () => {}),
  wait: (client) => client.lock("a", { wait: 60 }, () => {}),
  holder: (client) => client.holder("b").acquire("a", { ttl: 60 }),
  watch: async (client) => {
    for await (const _event of client.watch("a")) break;
  },
};

function serve(received) {
  return received.path.startsWith("/v1/watch")
    ? events([["granted", { lock: "a" }]])
    : healthy(received);
}

for (const [name, call] of Object.entries(CALLS)) {
  test(`${name} is retried after a gateway's response`, async (t) => {
    const replies = [];
    const node = await start(t, (received) => replies.pop() ?? serve(received));
    const client = new Client({ endpoints: node.endpoint, timeout: 60 });
    await call(client);
    for (const page of PAGES) {
      replies.push(page);
      await call(client);
    }
  });
}

test("write is retried after a response that is not HTTP", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint, timeout: 60 });
  await client.inspect("a");
  node.handler = ({ socket }) => {
    node.handler = healthy;
    socket.end("220 mail ready\r\n");
    return { then: "hang" };
  };
  await client.lock("a", () => {});
});

test("write that gets only a gateway's 404 has an unknown outcome", async (t) => {
  await withEscalation([0.3, 3, 30], async (timeout) => {
    const node = await start(t);
    const client = new Client({ endpoints: node.endpoint, timeout });
    await client.inspect("a");
    node.handler = () => ({ status: 404, body: "not found", type: "text/plain" });
    await assert.rejects(client.acquire("a"), { name: "UnknownOutcome", message: /404/ });
  });
});

test("lock survives a gateway's responses to its renewals", async (t) => {
  await withEscalation([3, 30], async (ttl) => {
    const replies = PAGES.slice(0, 3);
    const node = await start(t, (received) => {
      return received.path.endsWith("/renew") && replies.pop() || healthy(received);
    });
    await new Client({ endpoints: node.endpoint }).lock("a", { ttl }, async (lock) => {
      await eventually("it is renewed", () => lock.lost || node.requests("POST", "renew")[4]);
    });
  });
});

test("event stream counts as the first contact with a node", async (t) => {
  const replies = [events([["granted", { lock: "a" }]]), PAGES[4], events([["granted", lease()]])];
  const node = await start(t, () => replies.shift());
  const watch = new Client({ endpoints: node.endpoint, timeout: 60 }).watch("a");
  await watch.next();
  await watch.next();
  await watch.return();
  assert.equal(replies.length, 0);
});
