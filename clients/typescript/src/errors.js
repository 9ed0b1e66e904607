// The error classes. They are documented in index.d.ts.
//
// An error has a separate class only if a caller would handle it differently. Every message
// suggests a next step. Invalid arguments throw `TypeError` or `RangeError` before any request is
// sent.

import { formatHolder } from "./identity.js";

/** @typedef {import("./index.js").Problem} Problem */

export class OarlockError extends Error {}

export class SettingsError extends OarlockError {}

export class Unreachable extends OarlockError {}

export class UnknownOutcome extends OarlockError {}

export class LockLost extends OarlockError {}

export class Refused extends OarlockError {
  /**
   * @param {string} message
   * @param {Problem} [problem]
   */
  constructor(message, problem = {}) {
    super(message);
    /** @readonly */
    this.problem = problem;
  }

  get type() {
    return String(this.problem.type ?? "");
  }

  get owners() {
    return (this.problem.holders ?? []).map(formatHolder);
  }
}

export class LockHeld extends Refused {}

export class NotHeld extends Refused {}

export class WaitTimeout extends LockHeld {}

/**
 * Sets `name` on the prototypes of error classes, so that it does not appear as a field in logs.
 * @param {Record<string, { prototype: Error }>} kinds
 */
export function nameErrors(kinds) {
  for (const [name, kind] of Object.entries(kinds)) {
    Object.defineProperty(kind.prototype, "name", { value: name, configurable: true });
  }
}

nameErrors({ OarlockError, SettingsError, Unreachable, UnknownOutcome, LockLost });
nameErrors({ Refused, LockHeld, NotHeld, WaitTimeout });

/** The error code that the client itself generates when every node rejects its certificate. */
export const CERTIFICATE_REFUSED = "certificate-refused";

/**
 * Returns the error for a client certificate that every node rejects.
 * @param {string} detail
 */
export function certificateError(detail) {
  return new Refused(detail, { type: CERTIFICATE_REFUSED, detail, outcome: "not_done" });
}

/**
 * Maps an error response to the matching subclass of `Refused`.
 * @param {Problem} problem
 */
export function rejectionError(problem) {
  const { type, lock } = problem;
  const why = /** @type {{ text?: string } | null | undefined} */ (problem.why);
  const detail = String(problem.detail || problem.title || type);
  if (type === "lock-held" || type === "frozen") {
    const hint = `\`${lock}\`: ${why?.text}; pass wait (seconds) to stand in the queue`;
    return new LockHeld(why?.text ? hint : detail, problem);
  }
  if (type === "tick-done" || type === "tick-failed") {
    return new LockHeld(detail, problem);
  }
  if (type === "wait-timeout") {
    const hint = `\`${lock}\` was not free in time: ${why?.text}; wait longer, or try again later`;
    return new WaitTimeout(why?.text ? hint : detail, problem);
  }
  if (type === "not-held" || type === "holder-unknown") {
    return new NotHeld(detail, problem);
  }
  if (type === "unauthenticated") {
    return new Refused(`${detail} (token, OARLOCK_ACCESS_TOKEN; or cert and key)`, problem);
  }
  return new Refused(detail, problem);
}
