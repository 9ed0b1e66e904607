// The cluster's rule for the starts of a scheduled job, from src/lock/rules/ticks.rs.
//
// Each run takes the tick of one period, and no tick is taken twice. That is the period of its
// start, or the next one if the start is early. N periods therefore have at most N + 1 runs.

"use strict";

const { performance } = require("../builtins.js");

/** From this period on, a tick may be `CLOCK_CHANGE` early, as when daylight saving time begins. */
const CLOCK_CHANGE_PERIOD_MIN = 2 * 3_600_000;
const CLOCK_CHANGE = 65 * 60_000;

/** What a lock stores about a start of a scheduled job. */
class TickRecord {
  #arrived = performance.now();
  /** Whether the start takes the tick of the next period. */
  #isEarly = false;
  #period;
  #started;

  /** @param {{ period_ms: number, started_ms?: number }} once */
  constructor({ period_ms, started_ms = Date.now() }) {
    this.#period = period_ms;
    this.#started = started_ms;
  }

  /** Whether the record has outlasted the period whose tick it took. */
  get hasExpired() {
    return performance.now() >= this.#arrived + this.#period * (this.#isEarly ? 2 : 1);
  }

  /**
   * Takes a tick after the last run. Returns false if the tick of this start has already run.
   * @param {TickRecord} last
   */
  takeAfter(last) {
    const [period, gap] = [this.#period, this.#started - last.#started];
    const [ownPeriod, offset] = [Math.floor(this.#started / period), this.#started % period];
    const takenPeriod = Math.floor(last.#started / period) + Number(last.#isEarly);
    const [tolerance, half] = [Math.floor(period / 10), Math.floor(period / 2)];

    if (ownPeriod > takenPeriod) {
      return gap >= (offset <= tolerance ? tolerance : half);
    }

    const skipped = period >= CLOCK_CHANGE_PERIOD_MIN ? Math.min(CLOCK_CHANGE, half) : 0;
    const almostPeriod = period - Math.max(tolerance, skipped);
    this.#isEarly = ownPeriod === takenPeriod && gap >= almostPeriod;
    return this.#isEarly;
  }
}

module.exports = { TickRecord };
