// Starts a real cluster (`oarlock dev`) on free loopback ports for the tests that need one.
// `OARLOCK_BIN` is the path of the binary.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:net";
import { createInterface } from "node:readline";
import { after } from "node:test";

const BINARY = process.env.OARLOCK_BIN;
const PORTS = [0, 1, 2, 10, 11, 12, 20, 21, 22];

/** Options of a test that needs a cluster. */
export const needsCluster = { skip: BINARY ? false : "OARLOCK_BIN names no program `oarlock`" };

/**
 * Starts a cluster, and returns the endpoints of its nodes. It stops after the tests of the file.
 */
export async function startCluster() {
  // On a busy host, the cluster may time out before its nodes are ready.
  for (let left = BINARY ? 3 : 0; left > 0; left--) {
    const base = await freeBase();
    // A binary built with fault injection refuses to start without this variable.
    const env = { ...process.env, OARLOCK_PROOF: "1" };
    const options = { env, stdio: ["ignore", "pipe", "inherit"] };
    const dev = spawn(BINARY, ["dev", "--port-base", String(base)], options);
    const ended = once(dev, "exit");
    after(async () => {
      dev.kill();
      await ended;
    });
    for await (const line of createInterface({ input: dev.stdout })) {
      if (line.includes("Ctrl-C")) {
        return [0, 10, 20].map((offset) => `127.0.0.1:${base + offset}`).join(",");
      }
    }
  }
  assert.ok(!BINARY, "no cluster became ready");
  return "";
}

/** Returns the base of a free port range, below the kernel's ephemeral ports. */
async function freeBase() {
  for (let number = 0; number < 200; number++) {
    const base = 10_000 + (process.pid * 30 + number * 37) % 4_900;
    const free = await Promise.all(PORTS.map((offset) => isFree(base + offset)));
    if (free.every(Boolean)) {
      return base;
    }
  }
  throw new Error("too few free ports");
}

function isFree(port) {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}
