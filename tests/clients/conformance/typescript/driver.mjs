// The driver for the TypeScript client. It reads commands from standard input and writes events to
// standard output. With the argument `serve-fake`, it serves the in-memory fake over HTTP instead.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import {
  Client,
  LockHeld,
  LockLost,
  Refused,
  SettingsError,
  UnknownOutcome,
  Unreachable,
  WaitTimeout,
} from "../../../../clients/typescript/src/index.mjs";
import { fakeCluster } from "../../../../clients/typescript/src/testing/index.mjs";

/** The longest time for which background work may delay the exit, in milliseconds. */
const CLEANUP_MAX = 10_000;

/** For each label, a controller that cancels the wait and, once it is granted, the lock. */
const acquisitions = new Map();
/** The promises of all commands in progress. */
const working = new Set();
const sinceBoot = preciseClock();

/**
 * Returns a precise clock in milliseconds since boot. Linux reports that time in steps of 10 ms, so
 * the edges of a few steps are matched against Node's precise clock. A busy host can see an edge
 * late but never early, so the greatest offset is the best. Suspending the host would invalidate
 * the offset.
 */
function preciseClock() {
  const offsets = Array.from({ length: 8 }, offsetAtEdge);
  const offset = Math.max(...offsets);
  return () => Math.round(performance.now() + offset);
}

/**
 * Returns the offset between the time since boot and Node's clock, at the edge of the next step.
 */
function offsetAtEdge() {
  const uptime = () => Number.parseFloat(readFileSync("/proc/uptime", "latin1"));
  const first = uptime();
  let next = first;
  while (next === first) {
    next = uptime();
  }
  return next * 1000 - performance.now();
}

function write(...words) {
  process.stdout.write(`${words.join(" ").replaceAll("\n", " ")}\n`);
}

function fail(message) {
  process.stderr.write(`${message}\n`);
  process.exit(2);
}

/** Maps an error of the client or of this driver to an error kind of the line protocol. */
function kindOf(error) {
  const kinds = [
    [WaitTimeout, "wait-timeout"],
    [LockHeld, "held"],
    [Unreachable, "unreachable"],
    [UnknownOutcome, "unknown"],
    [SettingsError, "settings"],
    [WaitCancelledError, "ended"],
    [TypeError, "settings"],
    [RangeError, "settings"],
  ];
  const found = kinds.find(([kind]) => error instanceof kind);
  if (found === undefined && !(error instanceof Refused)) {
    throw error;
  }
  return found?.[1] ?? error.type;
}

/** The abort reason when the driver cancels a wait. */
class WaitCancelledError extends Error {}

/** Parses the options of `lock` into those of the request and those of each claim. */
function optionsOf(words) {
  const options = {};
  const terms = {};
  const claim = {};
  let busy = 0;
  for (const word of words) {
    const [, name = word, value = ""] = /^([^=]+)=(.*)$/.exec(word) ?? [];
    if (name === "ttl" || name === "wait") {
      options[name] = Number(value);
    } else if (name === "busy") {
      busy = Number(value);
    } else if (name === "build") {
      terms.build = Number(value);
    } else if (name === "pipeline") {
      terms.pipeline = value;
    } else if (name === "max-hold") {
      terms.maxHold = Number(value);
    } else if (name === "permits" || name === "limit") {
      claim[name] = Number(value);
    } else if (word === "shared") {
      claim.shared = true;
    } else if (name.startsWith("metadata.")) {
      options.metadata = { ...options.metadata, [name.slice("metadata.".length)]: value };
    } else {
      fail(`unknown option of lock: ${word}`);
    }
  }
  return { options: { ...options, terms }, claim, busy };
}

async function lock(label, list, ...words) {
  const { options, claim, ...callback } = optionsOf(words);
  const stop = new AbortController();
  const acquisition = { stop, lock: undefined };
  acquisitions.set(label, acquisition);
  options.signal = stop.signal;
  options.onWait = async ({ position }) => {
    write(label, "waiting", position);
    const { busy } = callback;
    callback.busy = 0;
    // Sleep asynchronously: blocking the event loop would stop the whole driver.
    await sleep(busy * 1_000);
  };
  const names = list.split(",");
  try {
    const held = names.length === 1
      ? await client().acquire(names[0], { ...options, ...claim })
      : await client().acquireAll(names.map((name) => ({ name, ...claim })), options);
    acquisition.lock = held;
    write(label, "held", names.map((name) => held.tokens[name]).join(","), sinceBoot());
    const lose = () => {
      // A release in progress reports its own result.
      if (acquisition.lock !== undefined) {
        write(label, "lost", sinceBoot(), held.signal.reason.message);
      }
    };
    if (held.lost) {
      lose();
    }
    held.signal.addEventListener("abort", lose);
  } catch (error) {
    write(label, "refused", kindOf(error), sinceBoot(), error.message);
  }
}

async function release(label) {
  const acquisition = acquisitions.get(label);
  if (acquisition === undefined) {
    fail(`no lock has the label ${label}`);
  }
  acquisitions.delete(label);
  const { lock: held, stop } = acquisition;
  if (held === undefined) {
    // This has no effect if the acquire has already failed.
    stop.abort(new WaitCancelledError());
    return;
  }
  acquisition.lock = undefined;
  const at = sinceBoot();
  try {
    await held.release();
    write(label, "released", at);
  } catch (error) {
    if (!(error instanceof LockLost)) {
      throw error;
    }
    write(label, "gone", at);
  }
}

async function inspect(label, name) {
  try {
    const { holders } = await client().inspect(name);
    write(label, "sees", holders.map(({ owner }) => owner).join(",") || "nobody");
  } catch (error) {
    write(label, "refused", kindOf(error), sinceBoot(), error.message);
  }
}

/** The methods of the command `call`. */
const METHODS = {
  once: async (name) => await client().once(name, 600, () => {}) ? "ran" : "skipped",
  fail: async (name) => {
    const failure = new RangeError("no");
    const start = client().once(name, 600, () => Promise.reject(failure));
    return await start.catch((error) => error === failure ? "ok" : Promise.reject(error));
  },
  watch: async (name) => {
    for await (const { revision } of client().watch(name)) {
      return revision;
    }
  },
  status: () => client().status().then(() => "ok"),
  "force-release": (name) =>
    client().forceRelease(name, { reason: "a test", all: true }).then(() => "ok"),
  "release-holder": (name) => client().holder(name).release().then(() => "ok"),
  "renew-holder": (name) => client().holder(name).renew({ ttl: 60 }).then(() => "ok"),
};

async function call(label, method, name) {
  if (!Object.hasOwn(METHODS, method)) {
    fail(`unknown method of call: ${method}`);
  }
  try {
    write(label, "returned", await METHODS[method](name));
  } catch (error) {
    write(label, "refused", kindOf(error), sinceBoot(), error.message);
  }
}

async function quit() {
  [...acquisitions.keys()].forEach((label) => track(release(label)));
  while (working.size > 0) {
    await Promise.all(working);
  }
  // On a slow host, the cleanup of a canceled acquire continues in the background. The process exits
  // when that is done.
  process.stdin.destroy();
  setTimeout(() => process.exit(0), CLEANUP_MAX).unref();
}

function track(work) {
  working.add(work);
  work.finally(() => working.delete(work));
}

let made;
/**
 * Returns the client of this process. It is created lazily, so that each command can report invalid
 * settings.
 */
function client() {
  made ??= new Client({ timeout: Number(process.env.OARLOCK_DRIVER_TIMEOUT ?? 15) });
  return made;
}

function runCommands() {
  const commands = { lock, release, inspect, call };
  const counts = { lock: 2, release: 1, inspect: 2, call: 3 };
  const input = createInterface({ input: process.stdin });
  input.on("line", (line) => {
    const [name, ...words] = line.trim().split(/\s+/);
    if (name === "quit") {
      input.close();
    } else if (!Object.hasOwn(commands, name) || words.length < counts[name]) {
      fail(`unknown command: ${line}`);
    } else {
      track(commands[name](...words));
    }
  });
  input.on("close", quit);
}

function serveFake() {
  const fake = fakeCluster();
  const server = createServer(fake.handler);
  server.listen(0, "127.0.0.1", () => write(`listening 127.0.0.1:${server.address().port}`));
  const lines = createInterface({ input: process.stdin });
  lines.on("close", () => process.exit(0));
  lines.on("line", (outage) => {
    if (outage === "none") {
      fake.endOutage();
    } else {
      fake.startOutage(outage);
    }
    write(`outage ${outage}`);
  });
}

if (process.argv[2] === "serve-fake") {
  serveFake();
} else {
  runCommands();
}
