// Ticks: the scheduled starts of a job that runs on only one of multiple hosts.
//
// The client reports the period and its start time, and the cluster decides which starts belong to
// the same tick.

"use strict";

const { LockHeld } = require("./errors.js");
const { warn } = require("./warn.js");

/**
 * The metadata key that marks a scheduled run which has a minimum hold time in place of a tick, as
 * that of a shared lock does.
 */
const ONCE_KEY = "oarlock.once";

/** Another client runs or ran the job. `once` returns `false` instead of throwing this. */
class TickTakenError extends Error {}

/**
 * Throws `TickTakenError` if an error means that another client runs or ran the job. Any other
 * rejection means that no client does, and must reach the caller.
 * @param {unknown} error
 */
function throwIfTickTaken(error) {
  if (!(error instanceof LockHeld)) {
    return;
  }
  if (error.type === "lock-held") {
    const { lock, holders, in_shortest_hold, tick } = error.problem;
    const isRunning = holders?.some(({ metadata = {} }) => ONCE_KEY in metadata);
    if (tick) {
      const { owner } = /** @type {{ owner: string }} */ (tick);
      warn(
        `job \`${lock}\`: this tick is skipped, because ${owner} is still running the previous one`,
      );
    } else if (!isRunning && !in_shortest_hold) {
      return;
    }
  } else if (error.type !== "tick-done") {
    return;
  }
  throw new TickTakenError(error.message);
}

module.exports = { throwIfTickTaken, TickTakenError };
