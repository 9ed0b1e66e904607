// What can go wrong, as one small hierarchy.
//
// An error is of its own kind only if a caller would act differently. Every message says what to
// do. Wrong arguments are `TypeError` and `RangeError`, thrown before anything is sent.

import { shownHolder } from "./who.js";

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
    return (this.problem.holders ?? []).map(shownHolder);
  }
}

export class LockHeld extends Refused {}

export class NotHeld extends Refused {}

export class WaitTimeout extends LockHeld {}

/**
 * Gives errors their names on the prototypes, so that a log of an error shows no field for it.
 * @param {Record<string, { prototype: Error }>} kinds
 */
export function nameErrors(kinds) {
  for (const [name, kind] of Object.entries(kinds)) {
    Object.defineProperty(kind.prototype, "name", { value: name, configurable: true });
  }
}

nameErrors({ OarlockError, SettingsError, Unreachable, UnknownOutcome, LockLost });
nameErrors({ Refused, LockHeld, NotHeld, WaitTimeout });

/** Type of the problem that this package makes itself when no node accepts its certificate. */
export const CERTIFICATE_REFUSED = "certificate-refused";

/**
 * Returns the error for a client whose certificate no node accepts.
 * @param {string} detail
 */
export function uncertified(detail) {
  return new Refused(detail, { type: CERTIFICATE_REFUSED, detail, outcome: "not_done" });
}

/**
 * Returns the error for a problem that the cluster answered.
 * @param {Problem} problem
 */
export function refusal(problem) {
  const { type, lock } = problem;
  const why = /** @type {{ text?: string } | null | undefined} */ (problem.why);
  const detail = String(problem.detail || problem.title || type);
  if (type === "lock-held" || type === "frozen") {
    const hint = `\`${lock}\`: ${why?.text}; pass wait (seconds) to stand in the queue`;
    return new LockHeld(why?.text ? hint : detail, problem);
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
