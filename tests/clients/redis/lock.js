// node-redis: concurrent commands are sent in one write, and each gets its own reply.
"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { after, before, test } = require("node:test");
const { createClient, defineScript } = require("redis");

const RELEASE = defineScript({
  NUMBER_OF_KEYS: 1,
  SCRIPT: `if redis.call("get", KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call("del", KEYS[1])`,
  transformArguments: (key, owner) => [key, owner],
  transformReply: (reply) => reply === 1,
});
const address = process.env.OARLOCK_REDIS.split(",")[0];
const client = createClient({ url: `redis://${address}`, scripts: { release: RELEASE } });
const options = { NX: true, PX: 60_000 };
const names = Array.from({ length: 500 }, () => `lock:${randomUUID()}`);

before(() => client.connect());
after(() => client.quit());

test("one of many concurrent calls gets the lock", async () => {
  const owners = names.map(() => randomUUID());
  const replies = await Promise.all(owners.map((owner) => client.set(names[0], owner, options)));
  assert.deepEqual(replies, ["OK", ...Array(owners.length - 1).fill(null)]);
  const released = await Promise.all(owners.map((owner) => client.release(names[0], owner)));
  assert.deepEqual(released, owners.map((_, position) => position === 0));
});

test("many locks are taken and released together", async () => {
  const all = (call) => Promise.all(names.map(call));
  const every = (reply) => names.map(() => reply);
  assert.deepEqual(await all((name) => client.set(name, name, options)), every("OK"));
  assert.deepEqual(await all((name) => client.release(name, "stranger")), every(false));
  assert.deepEqual(await all((name) => client.get(name)), names);
  assert.deepEqual(await all((name) => client.release(name, name)), every(true));
  assert.equal(await client.exists(names), 0);
});

test("calls keep their order", async () => {
  const [name] = names;
  const replies = await Promise.all([
    client.set(name, "a", options),
    client.release(name, "a"),
    client.set(name, "b", options),
    client.get(name),
    client.del(name),
  ]);
  assert.deepEqual(replies, ["OK", true, "OK", "b", 1]);
});
