// The SQL fencing helper. Node 20 has no SQLite driver, so Python's serves as one.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { EventEmitter } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { fencedTransaction, sqlFence } from "../src/index.mjs";

const DRIVER = `
import sqlite3, sys
path, script, sql, *parameters = sys.argv[1:]
with sqlite3.connect(path) as db:
    db.executescript(open(script).read())
    db.execute(sql, parameters)`;
const STALE = { name: "TokenRefused", flaw: "stale", code: "token-stale", lock: "ledger" };

test("SQLite rejects a stale token synchronously", (t) => {
  const directory = mkdtempSync(join(tmpdir(), "oarlock-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const script = fileURLToPath(new URL("../sql/sqlite.sql", import.meta.url));
  const execute = (sql, parameters) => {
    const command = ["-c", DRIVER, join(directory, "db"), script, sql, ...parameters];
    const { status, stderr } = spawnSync("python3", command);
    if (status !== 0) throw new Error(String(stderr));
  };
  assert.equal(sqlFence("sqlite", execute, "ledger", 8), undefined);
  sqlFence("sqlite", execute, "ledger", 8);
  assert.throws(() => sqlFence("sqlite", execute, "ledger", 7), STALE);
  assert.throws(() => sqlFence("sqlite", execute, "ledger", 1.5), { flaw: "malformed" });
});

test("errors of drivers, ORMs and released scripts are recognized", async () => {
  const postgres = new Error('oarlock: token 7 of lock "ledger" is stale, the newest is 8');
  const errors = [
    Object.assign(postgres, { code: "OL001" }),
    new Error("Failed query", { cause: postgres }),
    new Error(
      `JSON path error near 'oarlock: the token of lock "ledger" is stale, the newest is 8'`,
    ),
  ];
  for (const cause of errors) {
    const checking = sqlFence("postgresql", () => Promise.reject(cause), "ledger", 7);
    await assert.rejects(checking, { ...STALE, newest: 8, cause });
  }
  const other = Object.assign(new Error("could not serialize access"), { code: "40001" });
  await assert.rejects(sqlFence("postgresql", () => Promise.reject(other), "ledger", 7), other);
});

/**
 * Returns a pool with one connection, which records the first word of each statement and its release.
 * The trials in tests/clients/examples use the real `pg` and PostgreSQL.
 */
function recordingPool(respond = {}) {
  const calls = [];
  const connection = Object.assign(new EventEmitter(), {
    async query(sql) {
      const [command] = sql.split(" ");
      calls.push(command);
      return await respond[command]?.() ?? { command };
    },
    release: (destroy) => calls.push(destroy ? "destroy" : "release"),
  });
  return { calls, connect: () => Promise.resolve(connection) };
}

test("fenced transaction commits before it returns the result", async () => {
  const pool = recordingPool();
  const result = await fencedTransaction(
    pool,
    "ledger",
    7,
    (connection) => connection.query("INSERT"),
  );
  assert.deepEqual(result, { command: "INSERT" });
  assert.deepEqual(pool.calls, [
    "BEGIN",
    "SELECT",
    "SAVEPOINT",
    "INSERT",
    "RELEASE",
    "COMMIT",
    "release",
  ]);
});

test("fenced transaction with a stale token runs no work", async () => {
  const stale = Object.assign(new Error("stale"), { code: "OL001" });
  const pool = recordingPool({ SELECT: () => Promise.reject(stale) });
  await assert.rejects(fencedTransaction(pool, "ledger", 7, assert.fail), STALE);
  assert.deepEqual(pool.calls, ["BEGIN", "SELECT", "ROLLBACK", "release"]);
});

test("fenced transaction fails if its commit becomes a rollback", async () => {
  const pool = recordingPool({ COMMIT: () => ({ command: "ROLLBACK" }) });
  await assert.rejects(fencedTransaction(pool, "ledger", 7, () => {}), /was rolled back/);
});

test("fenced transaction fails if its savepoint cannot be released", async () => {
  const messages = { "25P01": /work ended/, "3B001": /work ended/, "25P02": /was rolled back/ };
  for (const [code, message] of Object.entries(messages)) {
    const cause = Object.assign(new Error("from the driver"), { code });
    const pool = recordingPool({ RELEASE: () => Promise.reject(cause) });
    await assert.rejects(fencedTransaction(pool, "ledger", 7, () => {}), { message, cause });
    assert.deepEqual(pool.calls.slice(-3), ["RELEASE", "ROLLBACK", "release"]);
  }
});

test("fenced transaction discards a connection that the server has closed", async () => {
  const closed = new Error("not queryable");
  const fail = () => Promise.reject(closed);
  const pool = recordingPool({ COMMIT: fail, ROLLBACK: fail });
  const work = (connection) => connection.emit("error", new Error("idle-in-transaction timeout"));
  await assert.rejects(fencedTransaction(pool, "ledger", 7, work), closed);
  assert.equal(pool.calls.at(-1), "destroy");
});
