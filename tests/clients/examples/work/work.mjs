// Stands in for the user's work in JavaScript examples. README.md in the parent directory describes it.

import { appendFileSync, readFileSync } from "node:fs";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";

const STEP_MS = 200;
/** More concurrent transactions than a default `pg.Pool` has connections. */
const TRANSACTIONS_PER_STEP = 12;

export let isDone = false;
let entryCount = 0;

function record(event, token) {
  appendFileSync(process.env.TRIAL_JOURNAL, `${process.env.TRIAL_COPY} ${event} ${token}\n`);
}

/** Does one step, in a loop that belongs to the example. `write` accesses the protected resource. */
export async function step(token, signal, write) {
  record("step", token);
  await write?.();
  await sleep(STEP_MS, null, { signal });
  const order = readFileSync(process.env.TRIAL_ORDER, "utf8");
  if (order.includes("finish")) {
    record("done", token);
    isDone = true;
  } else if (order.includes("fail")) {
    record("failed", token);
    throw new Error("the work failed");
  }
}

/** Does all of the work in one call. */
export async function run(token, signal, write) {
  do {
    await step(token, signal, write);
  } while (!isDone);
}

/** Writes to the fenced HTTP service at `$TRIAL_LEDGER`. */
export async function putLedger(token) {
  const headers = { "Oarlock-Token": token };
  const response = await fetch(process.env.TRIAL_LEDGER, { method: "PUT", headers });
  const body = await response.text();
  if (!response.ok) {
    throw new Error(body);
  }
}

/**
 * Calls an example's `postEntry` concurrently, as the requests of a service would. Every fourth call
 * has a stale token. rows/_libraries.py describes the amounts.
 */
export async function postEntries(lock, postEntry) {
  const post = async () => {
    const amount = lock.token * 1_000_000 + ++entryCount;
    await postEntry(lock, amount);
    appendFileSync("acknowledged", `${amount}\n`);
  };
  const postStale = () => postEntry({ token: lock.token - 1 }, 0).catch(() => {});

  // The former token is stale only after the database has seen this one.
  await post();
  await Promise.all(Array.from({ length: TRANSACTIONS_PER_STEP }, async (_, index) => {
    await sleep(index);
    await (index % 4 === 3 ? postStale() : post());
  }));
}
