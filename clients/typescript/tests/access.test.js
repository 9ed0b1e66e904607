// Access tokens and certificates that are renewed while a program runs.

import assert from "node:assert/strict";
import { mkdtempSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { looks } from "../src/access.js";
import { Client, LockLost, Refused } from "../src/index.js";
import { CERTIFICATE, PRIVATE_KEY, RENEWED_CERTIFICATE, RENEWED_KEY } from "./certificate.js";
import {
  CUT,
  events,
  eventually,
  healthy,
  lease,
  named,
  patiently,
  problem,
  start,
} from "./mock-node.js";

const PLACE = { lock: "a", lease_id: "2e".repeat(16), position: 1 };

/** Returns what writes a file as a whole, as a renewal does, and returns its name. */
function folder(t) {
  const path = mkdtempSync(join(tmpdir(), "oarlock-"));
  t.after(() => rmSync(path, { recursive: true, force: true }));
  return (name, text) => {
    writeFileSync(join(path, "next"), text);
    renameSync(join(path, "next"), join(path, name));
    return join(path, name);
  };
}

/** Starts a node that accepts some tokens, and a client with one in a file. */
async function guarded(t) {
  const write = folder(t);
  const good = new Set(["old"]);
  const node = await start(t, (heard) => {
    const token = heard.headers.authorization?.slice("Bearer ".length);
    return good.has(token) ? healthy(heard) : problem("unauthenticated", 401);
  });
  process.env.OARLOCK_TOKEN_FILE = write("token", "old");
  const client = new Client({ endpoints: node.endpoint });
  delete process.env.OARLOCK_TOKEN_FILE;
  const renewals = (token) => {
    const heard = node.asked("POST", "renew");
    return heard.filter(({ headers }) => headers.authorization === `Bearer ${token}`).length;
  };
  return { client, good, node, renewals, write };
}

test("a lock is kept when its token is replaced and then revoked", async (t) => {
  await patiently([3, 30], async (ttl) => {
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

test("a lock is kept when the new token comes after the old one ended", async (t) => {
  await patiently([6, 30], async (ttl) => {
    const { client, good, renewals, write } = await guarded(t);
    await client.lock("a", { ttl }, async (lock) => {
      good.clear();
      good.add("new");
      await eventually("it is refused", () => renewals("old") > 0);
      // As a shell does that writes the output of a command.
      write("token", "");
      const count = renewals("old");
      await eventually("it is refused", () => renewals("old") > count);
      write("token", "new");
      await eventually("the new one is used", () => renewals("new") > 3);
      lock.raiseIfLost();
    });
  });
});

test("a new token is used before the old one ends", async (t) => {
  const { pause } = looks;
  looks.pause = 100;
  t.after(() => Object.assign(looks, { pause }));
  await patiently([1.5, 15], async (ttl) => {
    const { client, good, renewals, write } = await guarded(t);
    good.add("new");
    await client.lock("a", { ttl }, async () => {
      write("token", "new");
      await eventually("the new one is used", () => renewals("new") > 0);
    });
  });
});

test("a standby goes on waiting under the same request id", async (t) => {
  const { client, node, write } = await guarded(t);
  node.answer = (heard) => {
    if (heard.headers.accept !== "text/event-stream") {
      return healthy(heard);
    }
    if (heard.headers.authorization === "Bearer new") {
      return events([["granted", lease()]]);
    }
    write("token", "new");
    const revoked = problem("unauthenticated", 401, { outcome: "unknown" });
    return events([["queued", PLACE], ["refused", revoked.body]]);
  };
  assert.equal((await client.acquire("a", { wait: 60 })).token, 7);
  const ids = node.asked("POST", "/locks/").map(({ body }) => body.request_id);
  assert.deepEqual([ids.length, new Set(ids).size], [2, 1]);
});

test("a token that is not replaced is refused, and named at the loss", async (t) => {
  await patiently([1.5, 15], async (ttl) => {
    const { client, good } = await guarded(t);
    const lock = await client.acquire("a", { ttl });
    good.clear();
    await eventually("it is lost", () => lock.lost);
    assert.throws(() => lock.raiseIfLost(), (error) => {
      return error instanceof LockLost &&
        /acknowledged in time: unauthenticated/.test(error.message);
    });
    await assert.rejects(client.acquire("a", { wait: 60 }), Refused);
  });
});

test("a lock is kept when its certificate is renewed", async (t) => {
  await patiently([3, 30], async (ttl) => {
    const write = folder(t);
    const secure = { cert: CERTIFICATE, key: PRIVATE_KEY, ca: CERTIFICATE, requestCert: true };
    const [endpoint, node] = await named(t, [healthy], { secure });
    const [cert, key] = [write("cert", CERTIFICATE), write("key", PRIVATE_KEY)];
    const client = new Client({ endpoints: endpoint, ca: CERTIFICATE, cert, key });
    await client.lock("a", { ttl }, async (lock) => {
      write("cert", RENEWED_CERTIFICATE);
      write("key", RENEWED_KEY);
      node.server.setSecureContext({ ...secure, ca: RENEWED_CERTIFICATE });
      node.answer = () => CUT;
      await eventually("its connection ends", () => node.asked("POST", "renew").length > 0);
      node.answer = healthy;
      const count = node.heard.length;
      await eventually("it is renewed", () => node.heard.length > count + 3);
      lock.raiseIfLost();
    });
  });
});
