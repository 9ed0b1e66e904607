// Servers on free loopback ports that stand in for nodes, with faults that a test asks for.

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { createServer } from "node:http";
import { createServer as createSecureServer } from "node:https";
import { syncBuiltinESMExports } from "node:module";
import { connect, createServer as createSocketServer, isIP } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

import { pace } from "../src/attempt.js";

// Losses are what many tests are about.
process.removeAllListeners("warning");

/** Conditions come true within so many milliseconds, on slow machines too. */
const PATIENCE = 60_000;

const usual = { ...pace };
const realLookup = dns.lookup;

/** Waits until the condition holds, and returns what it returned. */
export async function eventually(what, condition) {
  for (const ends = performance.now() + PATIENCE; performance.now() < ends;) {
    const found = condition();
    if (found) {
      return found;
    }
    await sleep(5);
  }
  assert.fail(`waited in vain: ${what}`);
}

/**
 * Runs a test that depends on time, and again with more of it where the machine was slow.
 * @param {number[]} spans From the shortest to the longest.
 */
export async function patiently([span, ...longer], run) {
  try {
    await run(span);
  } catch (error) {
    if (longer.length === 0) {
      throw error;
    }
    await patiently(longer, run);
  }
}

/** Shortens times of the client for one test. */
export function hurry(test, times) {
  Object.assign(pace, times);
  test.after(() => Object.assign(pace, usual));
}

/** Reads the request and says nothing, as a node that was suspended. */
export const HANG = { then: "hang" };
/** Closes the connection without an answer. */
export const CUT = { then: "cut" };

/** Returns a refusal. */
export function problem(type, status, more = {}) {
  const body = { type, title: type, status, detail: type, outcome: "not_done", ...more };
  return { status, body, type: "application/problem+json" };
}

/** Returns a stream of events: pairs of a name and data. */
export function events(sequence, then = "go on") {
  const frames = sequence.map(([kind, data]) =>
    `event: ${kind}\ndata: ${JSON.stringify(data)}\n\n`
  );
  return { status: 200, body: frames.join("") || ": ping\n\n", type: "text/event-stream", then };
}

/** Returns the answer to an acquire that is granted. */
export function lease(ttl_ms = 30_000, more = {}) {
  return {
    lease_id: "1e".repeat(16),
    lock: "a",
    token: 7,
    remaining_ms: ttl_ms,
    waited_ms: 0,
    ...more,
  };
}

/** Grants every lock at once. */
export function healthy(heard) {
  return { status: 200, body: heard.method === "DELETE" ? { released: true } : lease(heard.ttl) };
}

/** The TTL that the last request for a lock asked for, at any node. */
let ttl = 30_000;

/**
 * Starts a node that answers as `node.answer` says, which may be replaced at any time. It stops
 * after the test.
 */
export async function start(test, answer = healthy, { host, port, secure } = {}) {
  const node = { answer, heard: [], connections: 0, endpoint: "" };
  node.asked = (method, part) => {
    return node.heard.filter((it) => it.method === method && it.path.includes(part));
  };
  const serve = async (request, response) => {
    let text = "";
    for await (const part of request.setEncoding("utf8")) {
      text += part;
    }
    const body = text === "" ? {} : JSON.parse(text);
    ttl = body.ttl_ms ?? ttl;
    const { method, url: path, headers } = request;
    const heard = { method, path, headers, body, ttl, at: performance.now() };
    node.heard.push(heard);
    const reply = await node.answer(heard);
    if (reply.status !== undefined) {
      response.writeHead(reply.status, { "Content-Type": reply.type ?? "application/json" });
      response.write(typeof reply.body === "string" ? reply.body : JSON.stringify(reply.body));
    }
    if (reply.then === "cut") {
      request.socket.end();
    } else if (reply.then !== "hang") {
      response.end();
    }
  };
  const server = secure ? createSecureServer(secure, serve) : createServer(serve);
  server.on("connection", () => {
    node.connections += 1;
  });
  test.after(() => {
    server.closeAllConnections();
    server.close();
  });
  node.server = server;
  node.endpoint = await listening(server, host, port);
  return node;
}

/**
 * Starts nodes to which one name leads, and returns them after the endpoint.
 * @param {((heard: any) => any)[]} answers
 */
export async function named(test, answers, options = {}) {
  const nodes = [];
  for (const answer of answers) {
    const port = Number(nodes[0]?.endpoint.split(":")[1] ?? 0);
    nodes.push(
      await start(test, answer, { ...options, host: `127.0.8.${nodes.length + 1}`, port }),
    );
  }
  const found = nodes.map(({ endpoint }) => ({ address: endpoint.split(":")[0], family: 4 }));
  // A server looks up its own address, too: that of a test that `patiently` runs again.
  const lookup = test.mock.method(dns, "lookup", (name, ...rest) => {
    return isIP(name) ? realLookup(name, ...rest) : rest.at(-1)(null, found);
  });
  syncBuiltinESMExports();
  test.after(() => {
    lookup.mock.restore();
    syncBuiltinESMExports();
  });
  return [`nodes.test:${nodes[0].endpoint.split(":")[1]}`, ...nodes];
}

/** Starts a server that answers each connection with these bytes. */
export async function saying(test, bytes) {
  const server = createSocketServer((socket) => {
    socket.on("error", () => {});
    socket.once("data", () => socket.end(bytes));
  });
  test.after(() => server.close());
  return await listening(server);
}

/**
 * Returns an endpoint that refuses connections: the local side of a connection, whose port no other
 * test can get meanwhile.
 */
export async function refusing(test) {
  const [host, port] = (await saying(test, "")).split(":");
  const socket = connect(Number(port), host);
  test.after(() => socket.destroy());
  await once(socket, "connect");
  return `${host}:${socket.localPort}`;
}

function listening(server, host = "127.0.0.1", port = 0) {
  return new Promise((resolve, reject) => {
    server.once("error", reject);
    server.listen(port, host, () => resolve(`${host}:${server.address().port}`));
  });
}
