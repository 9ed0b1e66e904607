// Checks fencing tokens in a SQL database, through any driver. The scripts in ../sql do the check.

"use strict";

const { parseToken, TokenRefused } = require("./fence.js");
const { checkNotGenerator, text } = require("./requests.js");

/** The token is passed as text, because some SQLite drivers bind every number as a float. */
const STATEMENTS = {
  postgresql: "SELECT oarlock_fence($1::text, $2::text)",
  sqlite: "INSERT INTO oarlock_fence VALUES (?, ?)",
};

/** The SQLSTATE of a stale token in PostgreSQL. */
const STALE_STATE = "OL001";
/** The message of a stale token, from the current scripts or from those of release 0.2. */
const STALE_MESSAGE = /oarlock: (stale fencing token|(the )?token .* is stale, the newest is)/;
/** The SQLSTATEs of `RELEASE SAVEPOINT` outside a transaction, and in a later transaction. */
const ENDED_STATES = ["25P01", "3B001"];
/** The SQLSTATE of any statement after an earlier one has failed. */
const FAILED_STATE = "25P02";
const ROLLED_BACK = "the transaction was rolled back, because one of its statements failed; let " +
  "that error propagate from work, or use a savepoint";
/** How many layers of errors are searched. An ORM wraps the error of its driver. */
const CAUSES_MAX = 5;

/**
 * A synchronous driver gets a synchronous check. Its transaction function would not await a promise,
 * and would commit although the token is stale.
 * @param {"postgresql" | "sqlite"} database
 * @param {(sql: string, parameters: [string, string]) => any} execute
 * @param {string} lock
 * @param {number | string} token
 * @returns {any}
 */
function sqlFence(database, execute, lock, token) {
  if (!Object.hasOwn(STATEMENTS, database)) {
    throw new RangeError(`database must be "postgresql" or "sqlite", not ${String(database)}`);
  }
  const checked = String(parseToken(text(lock, "lock name"), token, undefined));
  const fail = (/** @type {unknown} */ error) => {
    throw staleTokenError(error, lock, checked) ?? error;
  };
  try {
    const result = execute(STATEMENTS[database], [lock, checked]);
    return typeof result?.then === "function"
      ? Promise.resolve(result).then(() => {}, fail)
      : undefined;
  } catch (error) {
    return fail(error);
  }
}

/**
 * A pool may send each statement through another connection, where it would commit or roll back the
 * transaction of another caller. This function therefore checks out one connection for all of them.
 * @template T
 * @template {import("./index.js").PooledConnection} C
 * @param {{ connect(): Promise<C> }} pool
 * @param {string} lock
 * @param {number | string} token
 * @param {(connection: C) => Promise<T> | T} work
 * @returns {Promise<T>}
 */
async function fencedTransaction(pool, lock, token, work) {
  checkNotGenerator(work);
  const connection = await pool.connect();
  if (typeof connection?.release !== "function") {
    throw new TypeError("pool must be a pg.Pool; with a single connection, use sqlFence");
  }
  // If the server closes the connection, `pg` emits an error, which without a listener would end
  // the process. The next statement reports the failure.
  const ignore = () => {};
  connection.on("error", ignore);
  let isBroken = false;
  try {
    await connection.query("BEGIN");
    await sqlFence("postgresql", (sql, values) => connection.query(sql, values), lock, token);
    await connection.query("SAVEPOINT oarlock_fence");
    const result = await work(connection);
    await releaseSavepoint(connection);
    await commit(connection);
    return result;
  } catch (error) {
    // The original error is more useful than that of the rollback.
    isBroken = await connection.query("ROLLBACK").then(() => false, () => true);
    throw error;
  } finally {
    connection.release(isBroken);
    connection.off("error", ignore);
  }
}

/**
 * The check protects only the writes of its own transaction. If `work` has ended that transaction,
 * `COMMIT` would still succeed, but the savepoint no longer exists.
 * @param {import("./index.js").PooledConnection} connection
 */
async function releaseSavepoint(connection) {
  try {
    await connection.query("RELEASE SAVEPOINT oarlock_fence");
  } catch (/** @type {any} */ cause) {
    if (ENDED_STATES.includes(cause?.code)) {
      throw new Error(
        "work ended the fenced transaction, so its later statements were not fenced; use a " +
          "savepoint instead of BEGIN, COMMIT and ROLLBACK",
        { cause },
      );
    }
    throw cause?.code === FAILED_STATE ? new Error(ROLLED_BACK, { cause }) : cause;
  }
}

/** @param {import("./index.js").PooledConnection} connection */
async function commit(connection) {
  // After a failed statement, PostgreSQL turns COMMIT into ROLLBACK and reports no error.
  const { command } = await connection.query("COMMIT");
  if (command === "ROLLBACK") {
    throw new Error(ROLLED_BACK);
  }
}

/**
 * Returns a `TokenRefused` if the error of a driver reports a stale token.
 * @param {any} error
 * @param {string} lock
 * @param {string} token
 */
function staleTokenError(error, lock, token) {
  for (let cause = error, depth = 0; cause && depth < CAUSES_MAX; depth++) {
    if (cause.code === STALE_STATE || STALE_MESSAGE.test(cause.message)) {
      const highest = /.*(?:newest|highest)[a-z ]* (\d+)/.exec(cause.message)?.[1];
      const newest = highest === undefined ? undefined : Number(highest);
      return Object.assign(new TokenRefused(lock, "stale", newest, token), { cause: error });
    }
    cause = cause.cause ?? cause.original;
  }
  return undefined;
}

module.exports = { fencedTransaction, sqlFence };
