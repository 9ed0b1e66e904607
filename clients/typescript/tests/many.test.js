// Many locks in one program.

import assert from "node:assert/strict";
import { test } from "node:test";

import { pace } from "../src/attempt.js";
import { clock } from "../src/clock.js";
import { heldUntil, Holding, PATIENCE } from "../src/holding.js";
import { Client } from "../src/index.js";
import { CALLS_MOST } from "../src/room.js";
import { eventually, healthy, lease, start } from "./mock-node.js";

/** In seconds. No renewal is due until a test moves the clock. */
const TTL = 3_000;

// A slow machine must not make the client repeat a request on another connection.
Object.assign(pace, { patience: 60_000, attempt: 60_000, connect: 60_000 });
PATIENCE.most = 60_000;

/** How many milliseconds the clock of leases is ahead. */
let ahead = 0;
const now = clock.now.bind(clock);
clock.now = () => now() + ahead;

/** Answers the requests that follow each other on a connection for many calls. */
function upgrade(node) {
  node.server.on("upgrade", (_request, socket) => {
    node.upgrades = (node.upgrades ?? 0) + 1;
    socket.on("error", () => {});
    socket.write("HTTP/1.1 101 x\r\nConnection: upgrade\r\nUpgrade: oarlock-calls\r\n\r\n");
    let rest = "";
    socket.on("data", (part) => {
      const requests = (rest + part).split("\r\n\r\n");
      rest = requests.pop();
      for (const text of requests) {
        node.heard.push({ method: text.split(" ")[0], path: text.split(" ")[1], body: {} });
        const body = JSON.stringify(lease(TTL * 1_000));
        // Answers may arrive in parts.
        socket.write(
          `HTTP/1.1 200 OK\r\ncontent-length: ${body.length}\r\n\r\n${body.slice(0, 9)}`,
        );
        socket.write(body.slice(9));
      }
    });
  });
}

/** Asks for so many locks at the same time. */
async function hold(client, count) {
  return await Promise.all(Array.from({ length: count }, () => client.acquire("a", { ttl: TTL })));
}

function clientOf(node) {
  return new Client({ endpoints: node.endpoint, timeout: 120 });
}

/** Moves the clock until all renewals are due, and waits for their answers. */
async function renew(locks) {
  ahead += TTL * 1_000 / 3;
  await eventually("they are renewed", () => locks.every((lock) => lock.remaining() > TTL / 2));
}

async function release(locks) {
  await Promise.all(locks.map((lock) => lock.release()));
}

test("a burst of calls leaves its connections to the next one", async (t) => {
  const waiting = [];
  const node = await start(t, (heard) => {
    return new Promise((resolve) => {
      if (waiting.push(() => resolve(healthy(heard))) === CALLS_MOST) {
        waiting.splice(0).forEach((answer) => answer());
      }
    });
  });
  const client = clientOf(node);
  for (const count of [CALLS_MOST, 2 * CALLS_MOST]) {
    await release(await hold(client, count));
    assert.equal(node.connections, CALLS_MOST);
  }
});

test("renewals that are due together share one connection", async (t) => {
  const node = await start(t);
  upgrade(node);
  const locks = await hold(clientOf(node), 300);
  const taken = node.connections;
  for (const rounds of [1, 2]) {
    await renew(locks);
    assert.equal(node.asked("POST", "renew").length, 300 * rounds);
    assert.deepEqual([node.upgrades, node.connections], [rounds, taken + rounds]);
  }
  await release(locks);
});

test("locks with one TTL are due at few moments", () => {
  const nodes = { keeper: { lookWithin() {} } };
  const moments = Array.from({ length: 300 }, () => {
    const held = { name: "a", id: "1e", token: 7, until: heldUntil(clock.now(), TTL * 1_000) };
    const holding = new Holding(nodes, [held], { ttl: TTL * 1_000 });
    holding.plan();
    return Math.round(holding.due);
  });
  assert.ok(new Set(moments).size < 10 && moments.every(Number.isFinite));
});

test("many locks are kept when each renewal needs an answer of its own", async (t) => {
  const node = await start(t);
  const locks = await hold(clientOf(node), 50);
  await renew(locks);
  await renew(locks);
  assert.equal(node.asked("GET", "/v1/calls").length, 1, "it is not asked each time");
  await release(locks);
});
