// Rotation of access tokens and certificates while a program runs.

import assert from "node:assert/strict";
import { mkdtempSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { reloadTimes } from "../src/credentials.js";
import { Client, LockLost, Refused } from "../src/index.mjs";
import { CERTIFICATE, PRIVATE_KEY, RENEWED_CERTIFICATE, RENEWED_KEY } from "./certificate.js";
import {
  CUT,
  events,
  eventually,
  healthy,
  lease,
  named,
  problem,
  start,
  withEscalation,
} from "./mock-node.js";

const PLACE = { lock: "a", lease_id: "2e".repeat(16), position: 1 };

/** Returns a function that atomically replaces a file in a temporary directory. */
function folder(t) {
  const path = mkdtempSync(join(tmpdir(), "oarlock-"));
  t.after(() => rmSync(path, { recursive: true, force: true }));
  return (name, text) => {
    writeFileSync(join(path, "next"), text);
    renameSync(join(path, "next"), join(path, name));
    return join(path, name);
  };
}

/** Starts a node that accepts the tokens in `good`, and a client with a token file. */
async function guarded(t) {
  const write = folder(t);
  const good = new Set(["old"]);
  const node = await start(t, (received) => {
    const token = received.headers.authorization?.slice("Bearer ".length);
    return good.has(token) ? healthy(received) : problem("unauthenticated", 401);
  });
  process.env.OARLOCK_TOKEN_FILE = write("token", "old");
  const client = new Client({ endpoints: node.endpoint });
  delete process.env.OARLOCK_TOKEN_FILE;
  const renewals = (token) => {
    const received = node.requests("POST", "renew");
    return received.filter(({ headers }) => headers.authorization === `Bearer ${token}`).length;
  };
  return { client, good, node, renewals, write };
}

test("rejection names an empty token file", async (t) => {
  const node = await start(t, () => problem("unauthenticated", 401));
  const path = process.env.OARLOCK_TOKEN_FILE = folder(t)("token", "\n");
  const client = new Client({ endpoints: node.endpoint });
  delete process.env.OARLOCK_TOKEN_FILE;
  const message = `the cluster requires an access token, but ${path} is empty`;
  for (const wait of [0, 60]) {
    await assert.rejects(client.acquire("a", { wait }), { code: "unauthenticated", message });
  }
});

test("lock survives token rotation", async (t) => {
  await withEscalation([3, 30], async (ttl) => {
    const { client, good, renewals, write } = await guarded(t);
    await client.lock("a", { ttl }, async (lock) => {
      write("token", "new");
      good.clear();
      good.add("new");
      await eventually("the new one is used", () => renewals("new") > 3);
      lock.raiseIfLost();
    });
  });
});

test("lock survives revocation before the new token arrives", async (t) => {
  await withEscalation([6, 30], async (ttl) => {
    const { client, good, renewals, write } = await guarded(t);
    await client.lock("a", { ttl }, async (lock) => {
      good.clear();
      good.add("new");
      await eventually("it is refused", () => renewals("old") > 0);
      // A shell redirection truncates the file before it writes the new content.
      write("token", "");
      const count = renewals("old");
      await eventually("it is refused", () => renewals("old") > count);
      write("token", "new");
      await eventually("the new one is used", () => renewals("new") > 3);
      lock.raiseIfLost();
    });
  });
});

test("new token is used before the old one expires", async (t) => {
  const { interval } = reloadTimes;
  reloadTimes.interval = 100;
  t.after(() => Object.assign(reloadTimes, { interval }));
  await withEscalation([1.5, 15], async (ttl) => {
    const { client, good, renewals, write } = await guarded(t);
    good.add("new");
    await client.lock("a", { ttl }, async () => {
      write("token", "new");
      await eventually("the new one is used", () => renewals("new") > 0);
    });
  });
});

test("token rotation keeps the request id of a wait", async (t) => {
  const { client, node, write } = await guarded(t);
  node.handler = (received) => {
    if (received.headers.accept !== "text/event-stream") {
      return healthy(received);
    }
    if (received.headers.authorization === "Bearer new") {
      return events([["granted", lease()]]);
    }
    write("token", "new");
    const revoked = problem("unauthenticated", 401, { outcome: "unknown" });
    return events([["queued", PLACE], ["refused", revoked.body]]);
  };
  assert.equal((await client.acquire("a", { wait: 60 })).token, 7);
  const ids = node.requests("POST", "/locks/").map(({ body }) => body.request_id);
  assert.deepEqual([ids.length, new Set(ids).size], [2, 1]);
});

test("revoked token is reported as the loss reason", async (t) => {
  await withEscalation([1.5, 15], async (ttl) => {
    const { client, good } = await guarded(t);
    const lock = await client.acquire("a", { ttl });
    good.clear();
    await eventually("it is lost", () => lock.lost);
    assert.throws(() => lock.raiseIfLost(), (error) => {
      return error instanceof LockLost &&
        /acknowledged in time \(unauthenticated/.test(error.message);
    });
    await assert.rejects(client.acquire("a", { wait: 60 }), Refused);
  });
});

test("lock survives certificate rotation", async (t) => {
  await withEscalation([3, 30], async (ttl) => {
    const write = folder(t);
    const secure = { cert: CERTIFICATE, key: PRIVATE_KEY, ca: CERTIFICATE, requestCert: true };
    const [endpoint, node] = await named(t, [healthy], { secure });
    const [cert, key] = [write("cert", CERTIFICATE), write("key", PRIVATE_KEY)];
    const client = new Client({ endpoints: endpoint, ca: CERTIFICATE, cert, key });
    await client.lock("a", { ttl }, async (lock) => {
      write("cert", RENEWED_CERTIFICATE);
      write("key", RENEWED_KEY);
      node.server.setSecureContext({ ...secure, ca: RENEWED_CERTIFICATE });
      node.handler = () => CUT;
      await eventually("its connection ends", () => node.requests("POST", "renew").length > 0);
      node.handler = healthy;
      const count = node.received.length;
      await eventually("it is renewed", () => node.received.length > count + 3);
      lock.raiseIfLost();
    });
  });
});
