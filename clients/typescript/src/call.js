// The deadline of one call of the program, which may send multiple requests.

"use strict";

const { performance } = require("./builtins.js");

class Call {
  /** @param {number} span The milliseconds that the call may take. */
  constructor(span) {
    /** The deadline, as a `performance.now()`. */
    this.ends = performance.now() + span;
  }

  /** The milliseconds until the deadline. */
  get left() {
    return Math.max(this.ends - performance.now(), 0);
  }
}

module.exports = { Call };
