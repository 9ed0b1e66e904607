// Measures the pairs of one library for Node.js. `../libraries.py` describes the job and the output.

import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const TTL_S = 60;
const WAIT_S = 60;
const RELEASE_SCRIPT = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end " +
  "return redis.call('DEL', KEYS[1])";

/** By system: connects, and returns a function that acquires and releases a lock. */
const CONNECT = {
  async oarlock({ address, ttl_s: ttl = TTL_S, hold_s: holdS }) {
    const { Client } = await import("../../../../clients/typescript/src/index.mjs");
    const client = new Client({ endpoints: [address] });
    const work = holdS ? () => sleep(holdS * 1000) : () => {};
    return (name) => client.lock(name, { ttl, wait: WAIT_S }, work);
  },

  async redis({ address }) {
    // Unlike `import`, `require` searches NODE_PATH.
    const { createClient } = createRequire(import.meta.url)("redis");
    const socket = { connectTimeout: WAIT_S * 1000 };
    const client = createClient({ url: `redis://${address}`, socket });
    await client.connect();
    const release = await client.scriptLoad(RELEASE_SCRIPT);
    return async (name) => {
      const value = randomUUID();
      if (await client.set(name, value, { NX: true, PX: TTL_S * 1000 }) === null) {
        throw new Error(`the lock ${name} is held`);
      }
      if (await client.evalSha(release, { keys: [name], arguments: [value] }) !== 1) {
        throw new Error(`the lock ${name} was lost before its release`);
      }
    };
  },
};

/** Runs the workers for this long, and returns the number of pairs. */
async function run(pair, { workers, prefix = "" }, durationMs) {
  const deadline = performance.now() + durationMs;
  let pairs = 0;
  await Promise.all(Array.from({ length: workers }, async (_, worker) => {
    const name = `${prefix}typescript/${worker}`;
    do {
      await pair(name);
      pairs += 1;
    } while (performance.now() < deadline);
  }));
  return pairs;
}

const job = JSON.parse(process.argv[2]);
const pair = await CONNECT[job.system](job);
await run(pair, job, job.warmup_ms);

const startedAt = performance.now();
const cpuBefore = process.cpuUsage();
const pairs = await run(pair, job, job.duration_ms);
const { user, system } = process.cpuUsage(cpuBefore);
const elapsedS = (performance.now() - startedAt) / 1000;
const figures = { per_s: pairs / elapsedS, client_cpu_us: (user + system) / pairs };
// The connection to Redis would keep the process alive.
process.stdout.write(`${JSON.stringify(figures)}\n`, () => process.exit(0));
