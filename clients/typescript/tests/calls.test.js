// Single requests, when nodes hang, die, or are none.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import {
  Client,
  LockHeld,
  Refused,
  SettingsError,
  UnknownOutcome,
  Unreachable,
} from "../src/index.js";
import { addresses } from "../src/settings.js";
import {
  CUT,
  eventually,
  HANG,
  healthy,
  hurry,
  lease,
  patiently,
  problem,
  refusing,
  saying,
  start,
} from "./mock-node.js";

const HELD = problem("lock-held", 409, {
  lock: "a",
  holders: [{ owner: "b" }],
  why: { text: "held by b" },
});

test("a node that hangs delays a call only for a moment", async (t) => {
  await patiently([100, 1_000, 5_000], async (patience) => {
    hurry(t, { patience });
    const [hung, good] = [await start(t, () => HANG), await start(t)];
    const client = new Client({ endpoints: [hung.endpoint, good.endpoint] });
    assert.equal(await client.lock("a", (lock) => lock.token), 7);
    const ids = [hung, good].map((node) => node.heard[0].body.request_id);
    assert.equal(ids[0], ids[1], "the request is repeated, not made anew");
    assert.equal(hung.asked("DELETE", "").length, 0, "later calls avoid the node");
  });
});

test("a slow answer still counts after the next node was asked", async (t) => {
  hurry(t, { patience: 50 });
  let tell = () => {};
  const asked = new Promise((resolve) => {
    tell = resolve;
  });
  const slow = await start(t, async (heard) => {
    await asked;
    return healthy(heard);
  });
  const silent = await start(t, () => {
    tell();
    return HANG;
  });
  const client = new Client({ endpoints: [slow.endpoint, silent.endpoint] });
  assert.equal((await client.acquire("a")).token, 7);
});

test("a refusal is final although another node has the request", async (t) => {
  for (const settled of [problem("wait-timeout", 409), { status: 200, body: lease() }]) {
    const torn = await start(t, () => CUT);
    const good = await start(t, ({ body }) => (body.wait_ms === 1 ? settled : HELD));
    const client = new Client({ endpoints: [torn.endpoint, good.endpoint] });
    if (settled.status === 200) {
      assert.equal((await client.acquire("a")).token, 7);
    } else {
      await assert.rejects(client.acquire("a"), { name: "LockHeld", type: "lock-held" });
    }
    const ids = [...torn.heard, ...good.heard].map(({ body }) => body.request_id);
    assert.deepEqual([new Set(ids).size, good.heard.length], [1, 2]);
  }
});

test("a refusal that cannot be made final leaves the outcome unknown", async (t) => {
  await patiently([0.5, 5, 30], async (timeout) => {
    const torn = await start(t, () => CUT);
    const good = await start(t, ({ body }) => (body.wait_ms === 1 ? HANG : HELD));
    const client = new Client({ endpoints: [torn.endpoint, good.endpoint], timeout });
    await assert.rejects(client.acquire("a"), UnknownOutcome);
  });
});

test("no change is sent so late that a refusal becomes an unknown outcome", async (t) => {
  const changes = [
    (client) => client.acquire("a"),
    (client) => client.acquire("a", { wait: 0.001 }),
    (client) => client.holder("b").release(),
  ];
  for (const change of changes) {
    await patiently([1_000, 4_000, 15_000], async (span) => {
      hurry(t, { lastTry: span, patience: span });
      const node = await start(t, async () => {
        node.answer = () => HANG;
        await sleep(span * 0.6);
        return problem("no-leader", 503);
      });
      const client = new Client({ endpoints: node.endpoint, timeout: span / 1_000 });
      await assert.rejects(change(client), Unreachable);
      assert.equal(node.heard.length, 1);
    });
  }
});

test("a call that is shorter than a last try still moves on", async (t) => {
  hurry(t, { lastTry: 600_000 });
  const endpoints = [await refusing(t), (await start(t)).endpoint];
  assert.equal((await new Client({ endpoints, timeout: 60 }).acquire("a")).token, 7);
});

test("a refusal of one copy says nothing of another", async (t) => {
  await patiently([500, 3_000], async (patience) => {
    hurry(t, { patience });
    for (const failure of [HANG, CUT]) {
      const bad = await start(t, () => failure);
      const good = await start(t, () => problem("no", 429));
      const endpoints = [bad.endpoint, good.endpoint];
      for (const wait of [0, 60]) {
        const asking = new Client({ endpoints }).acquire("a", { wait });
        await assert.rejects(asking, { name: "UnknownOutcome", message: /\(no/ });
      }
      await assert.rejects(new Client({ endpoints }).inspect("a"), Refused);
    }
  });
});

test("a refusal that was to be made final may be of one copy", async (t) => {
  const torn = await start(t, () => CUT);
  const good = await start(t, ({ body }) => {
    return body.wait_ms === 1 ? problem("quota-exceeded", 429) : HELD;
  });
  const client = new Client({ endpoints: [torn.endpoint, good.endpoint] });
  await assert.rejects(client.acquire("a"), /a node that is silent may still take it/);
});

test("a refusal may leave the outcome open", async (t) => {
  const node = await start(t, () => problem("unauthenticated", 401, { outcome: "unknown" }));
  await assert.rejects(new Client({ endpoints: node.endpoint }).acquire("a"), UnknownOutcome);
});

/**
 * Returns a client with an idle connection to a node. The node reads the next change and cuts its
 * connection, and has one answer to all later ones.
 */
async function losesAKeptConnection(test, later, options = {}) {
  const replies = [CUT];
  const node = await start(test, (it) => {
    return it.method === "GET" ? healthy(it) : replies.pop() ?? later;
  });
  const client = new Client({ endpoints: node.endpoint, ...options });
  await client.inspect("a");
  return client;
}

test("a kept connection that breaks leaves the outcome open", async (t) => {
  for (const wait of [0, 60]) {
    const client = await losesAKeptConnection(t, problem("quota-exceeded", 429));
    await assert.rejects(client.acquire("a", { wait }), UnknownOutcome);
  }
});

test("the doubt of a kept connection lasts until the deadline", async (t) => {
  await patiently([0.5, 4, 15], async (timeout) => {
    const client = await losesAKeptConnection(t, problem("no-leader", 503), { timeout });
    await assert.rejects(client.acquire("a"), UnknownOutcome);
  });
});

test("a grant or a final refusal ends the doubt of a kept connection", async (t) => {
  const granted = await losesAKeptConnection(t, { status: 200, body: lease() });
  assert.equal((await granted.acquire("a")).token, 7);
  const refused = await losesAKeptConnection(t, HELD);
  await assert.rejects(refused.acquire("a"), LockHeld);
});

test("a request that one node alone had is refused at once", async (t) => {
  const node = await start(t, () => HELD);
  const client = new Client({ endpoints: [await refusing(t), node.endpoint] });
  await assert.rejects(client.acquire("a"), LockHeld);
  assert.equal(node.heard.length, 1);
});

test("a lost answer is asked for again under the same request id", async (t) => {
  const replies = [CUT, CUT];
  const node = await start(t, (heard) => replies.pop() ?? healthy(heard));
  await new Client({ endpoints: [await refusing(t), node.endpoint] }).acquire("a");
  const ids = node.asked("POST", "/locks/").map(({ body }) => body.request_id);
  assert.deepEqual([ids.length, new Set(ids).size], [3, 1]);
});

test("without an answer the error says whether it may have happened", async (t) => {
  const refused = await refusing(t);
  const hung = (await start(t, () => HANG)).endpoint;
  const lame = (await start(t, () => problem("no-leader", 503))).endpoint;
  // A request that is under way when the time is over is in doubt.
  await patiently([0.3, 3, 30], async (timeout) => {
    const client = (endpoints) => new Client({ endpoints, timeout });
    await assert.rejects(client(refused).acquire("a"), Unreachable);
    await assert.rejects(client(hung).acquire("a"), UnknownOutcome);
    await assert.rejects(client(hung).inspect("a"), Unreachable);
    await assert.rejects(client(lame).acquire("a"), Unreachable);
  });
});

test("a request that must not be repeated is sent once", async (t) => {
  await patiently([0.5, 5, 30], async (timeout) => {
    hurry(t, { patience: 50 });
    const force = { reason: "test", all: true };
    for (const answer of [CUT, HANG]) {
      const [bad, other] = [await start(t, () => answer), await start(t)];
      const client = new Client({ endpoints: [bad.endpoint, other.endpoint], timeout });
      await assert.rejects(client.forceRelease("a", force), UnknownOutcome);
      assert.deepEqual([bad.heard.length, other.heard.length], [1, 0]);
    }
  });
});

test("a page from something else is named at once", async (t) => {
  const page = { status: 200, body: "<html>Please log in</html>", type: "text/html" };
  const portal = await start(t, () => page);
  const alone = new Client({ endpoints: portal.endpoint });
  await assert.rejects(alone.inspect("a"), /no node of oarlock.*Please log in/);
  const other = await start(t, () => ({ status: 200, body: { status: "ok" } }));
  await assert.rejects(new Client({ endpoints: other.endpoint }).acquire("a"), Unreachable);
  const mail = await saying(t, "220 mail ready\r\n");
  await assert.rejects(new Client({ endpoints: mail }).inspect("a"), /is no HTTP/);
  // One good node is enough.
  await new Client({ endpoints: [portal.endpoint, (await start(t)).endpoint] }).acquire("a");
});

test("a node that speaks TLS is explained to a client that does not", async (t) => {
  const secured = await saying(t, Buffer.from([0x15, 3, 3, 0, 2, 2, 0x46]));
  const client = new Client({ endpoints: secured });
  await assert.rejects(client.inspect("a"), /speaks TLS.*OARLOCK_CA/);
});

test("a proxy that reaches no node yet is asked again", async (t) => {
  const gateway = { status: 502, body: "<html>Bad Gateway</html>", type: "text/html" };
  const replies = [gateway, gateway];
  const node = await start(t, (heard) => replies.pop() ?? healthy(heard));
  assert.equal((await new Client({ endpoints: node.endpoint }).acquire("a")).token, 7);
});

test("a proxy that fails may have passed the request on", async (t) => {
  await patiently([0.3, 3, 30], async (timeout) => {
    for (const status of [500, 501, 502, 504, 520]) {
      const proxy = await start(t, () => ({ status, body: "<html>", type: "text/html" }));
      const client = new Client({ endpoints: proxy.endpoint, timeout });
      await assert.rejects(client.acquire("a"), UnknownOutcome, String(status));
    }
    const unsure = await start(t, () => problem("internal", 500, { outcome: "unknown" }));
    const client = new Client({ endpoints: unsure.endpoint, timeout });
    await assert.rejects(client.acquire("a"), UnknownOutcome);
  });
});

test("a page from something else does not answer for a node that hangs", async (t) => {
  await patiently([1, 10, 60], async (timeout) => {
    hurry(t, { patience: 50 });
    const hung = await start(t, () => HANG);
    const portal = await start(t, () => ({ status: 200, body: "<html>", type: "text/html" }));
    const client = new Client({ endpoints: [hung.endpoint, portal.endpoint], timeout });
    await assert.rejects(client.acquire("a"), UnknownOutcome);
  });
});

test("a refusal has the fields of the problem", async (t) => {
  const node = await start(t, () => HELD);
  const client = new Client({ endpoints: node.endpoint });
  await assert.rejects(client.acquire("a"), (error) => {
    assert.match(error.message, /held by b; pass wait/);
    assert.deepEqual([error.owners, error.type, error.problem.status], [["b"], "lock-held", 409]);
    return error instanceof LockHeld && error instanceof Refused;
  });
  node.answer = () => problem("forbidden", 403);
  await assert.rejects(client.acquire("a", { wait: 9 }), { name: "Refused", type: "forbidden" });
});

test("connections are used again", async (t) => {
  const node = await start(t);
  const client = new Client({ endpoints: node.endpoint });
  for (let round = 0; round < 5; round++) {
    await client.lock("a", () => {});
  }
  assert.deepEqual([node.heard.length, node.connections], [10, 1]);
});

test("a connection that the node closed meanwhile costs no error and no other node", async (t) => {
  const [node, other] = [await start(t), await start(t)];
  const client = new Client({ endpoints: [node.endpoint, other.endpoint] });
  for (let round = 0; round < 5; round++) {
    await client.lock("a", () => {});
    // The next request finds the connection idle, and the node ends it without an answer.
    let isStale = true;
    node.answer = (heard) => {
      const reply = isStale ? CUT : healthy(heard);
      isStale = false;
      return reply;
    };
  }
  assert.equal(other.heard.length, 0);
});

test("an access token goes in clear text to this machine alone", async (t) => {
  const node = await start(t);
  const port = node.endpoint.split(":")[1];
  for (const host of ["127.0.0.1", "localhost"]) {
    const options = { endpoints: `${host}:${port}`, token: "secret" };
    await new Client(options).inspect("a").catch(() => {});
    assert.equal(node.heard.pop().headers.authorization, "Bearer secret");
    // The client takes this machine for another one.
    const far = t.mock.method(addresses, "isLoopback", () => false);
    const connections = node.connections;
    await assert.rejects(new Client(options).inspect("a"), (error) => {
      assert.match(error.message, /OARLOCK_CA.*OARLOCK_INSECURE/);
      return error instanceof SettingsError;
    });
    assert.equal(node.connections, connections, "it did not connect");
    await new Client({ ...options, insecure: true }).acquire("a");
    await eventually("the token is sent", () => node.heard.pop()?.headers.authorization);
    far.mock.restore();
  }
});

test("addresses of this machine are known in each form", () => {
  const own = ["127.0.0.1", "127.8.9.1", "::1", "::ffff:127.0.0.1"];
  const others = ["192.0.2.1", "::", "2001:db8::1", "::ffff:192.0.2.1", "localhost", ""];
  assert.deepEqual(own.filter((it) => !addresses.isLoopback(it)), []);
  assert.deepEqual(others.filter((it) => addresses.isLoopback(it)), []);
});
