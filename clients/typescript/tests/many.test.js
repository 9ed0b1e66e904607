// Many locks in one program.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../src/index.js";
import { CALLS_MOST } from "../src/room.js";
import { eventually, healthy, hurry, lease, patiently, start } from "./mock-node.js";

/** Answers the requests that follow each other on a connection for many calls. */
function upgrade(node, ttl) {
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
        const body = JSON.stringify(lease(ttl * 1_000));
        // Answers may arrive in parts.
        socket.write(
          `HTTP/1.1 200 OK\r\ncontent-length: ${body.length}\r\n\r\n${body.slice(0, 9)}`,
        );
        socket.write(body.slice(9));
      }
    });
  });
}

async function hold(client, count, ttl) {
  return await Promise.all(Array.from({ length: count }, () => client.acquire("a", { ttl })));
}

test("a burst of calls leaves its connections to the next one", async (t) => {
  // A slow machine must not make the client repeat a request on another connection.
  hurry(t, { patience: 60_000 });
  const waiting = [];
  const node = await start(t, (heard) => {
    return new Promise((resolve) => {
      if (waiting.push(() => resolve(healthy(heard))) === CALLS_MOST) {
        waiting.splice(0).forEach((answer) => answer());
      }
    });
  });
  const client = new Client({ endpoints: node.endpoint, timeout: 60 });
  for (const count of [CALLS_MOST, 3 * CALLS_MOST]) {
    await hold(client, count, 3_000);
    assert.equal(node.connections, CALLS_MOST);
  }
});

test("many locks are taken and renewed over few connections", async (t) => {
  await patiently([6, 30], async (ttl) => {
    const node = await start(t);
    upgrade(node, ttl);
    const locks = await hold(new Client({ endpoints: node.endpoint }), 400, ttl);
    await eventually("they are renewed", () => node.asked("POST", "renew").length >= 800);
    locks.forEach((lock) => lock.raiseIfLost());
    const others = node.connections - node.upgrades;
    // A slow machine asks some nodes twice.
    assert.ok(node.upgrades > 0 && others < 300, `${others} connections for 1200 calls`);
  });
});

test("many locks are kept when each renewal needs an answer of its own", async (t) => {
  await patiently([3, 30], async (ttl) => {
    const node = await start(t);
    const locks = await hold(new Client({ endpoints: node.endpoint }), 50, ttl);
    await eventually("they are renewed", () => node.asked("POST", "renew").length > 100);
    assert.equal(node.asked("GET", "/v1/calls").length, 1, "it is not asked each time");
    locks.forEach((lock) => lock.raiseIfLost());
  });
});
