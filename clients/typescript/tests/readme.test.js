// Runs each example of the README as a separate program.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";
import { promisify } from "node:util";

import { Client } from "../src/index.mjs";
import { startCluster } from "../src/testing/index.mjs";

const folder = new URL("..", import.meta.url);
const text = readFileSync(new URL("README.md", folder), "utf8");
const examples = Array.from(text.matchAll(/^```[jt]s\n([^]*?)^```/gm), ([, example]) => example);
const cluster = await startCluster();
after(() => cluster.close());
const { endpoints } = cluster;

test("the README has examples, and the first lock on its first screen", () => {
  assert.equal(examples.length, text.split("```").length >> 1);
  assert.ok(examples.length >= 8);
  const first = text.split("\n").findIndex((line) => line.includes("client.lock("));
  assert.ok(first > 0 && first < 25);
});

/** Starts Node with an example as its standard input. */
function start(example, ...flags) {
  // Without NODE_TEST_CONTEXT, an example with tests reports their failure in its exit code.
  const env = { ...process.env, NODE_TEST_CONTEXT: undefined, OARLOCK_ENDPOINTS: endpoints };
  if (example.includes(".holder()")) {
    env.OARLOCK_AS = "run 1482";
  }
  const options = { cwd: folder, env };
  const running = promisify(execFile)(process.execPath, ["--input-type=module", ...flags], options);
  running.child.stdin.end(example);
  return running;
}

/** Runs an example that does not end by itself until it prints a line, and then terminates it. */
async function runUntilOutput(example) {
  // The example of a watch prints this lock.
  return await new Client({ endpoints }).lock("imports/orders", async () => {
    const running = start(example);
    running.child.stdout.once("data", () => running.child.kill());
    return await running.catch((error) =>
      error.signal === "SIGTERM" ? error : Promise.reject(error)
    );
  });
}

for (const example of examples) {
  const title = example.trim().split("\n").at(-1);
  // These need a database or a fixed port. The trials in tests/clients/examples run them.
  if (/from "pg"|\.listen\(/.test(example)) {
    test(`an example has valid syntax: … ${title}`, () => start(example, "--check"));
    continue;
  }
  test(`an example runs: … ${title}`, async () => {
    const isEndless = /\.(campaign|observe|watch)\(/.test(example);
    const { stderr } = await (isEndless ? runUntilOutput(example) : start(example));
    // The example that tests a lost lock causes a warning.
    assert.equal(example.includes("cluster.lose(") ? "" : stderr, "");
  });
}
