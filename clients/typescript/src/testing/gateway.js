// The node through which the application reaches the fake cluster. During an outage, it responds
// like a node that is cut off from the leader.

"use strict";

const { http } = require("../builtins.js");
const { finish } = require("./handler.js");
const { Rejection } = require("./table.js");

const OUTAGES = ["unreachable", "lost-requests", "lost-responses"];
const DETAIL = "the fake cluster simulates an outage";

class Gateway {
  /** @type {string | undefined} */
  outage;
  #fake;
  /** @type {Set<import("node:http").ServerResponse>} The responses that an outage interrupts. */
  #open = new Set();

  /** @param {import("./handler.js").FakeServer} fake */
  constructor(fake) {
    this.#fake = fake;
  }

  /** @param {string} outage */
  startOutage(outage) {
    if (!OUTAGES.includes(outage)) {
      throw new TypeError(`unknown outage \`${outage}\`; use one of ${OUTAGES.join(", ")}`);
    }
    this.outage = outage;
    this.#open.forEach((response) => response.writableEnded || response.destroy());
  }

  endOutage() {
    this.outage = undefined;
  }

  /**
   * Handles a request of `node:http`.
   * @param {import("node:http").IncomingMessage} request
   * @param {import("node:http").ServerResponse} response
   */
  async handle(request, response) {
    if (this.outage === undefined) {
      this.#open.add(response.once("close", () => this.#open.delete(response)));
      return this.#fake.handle(request, response);
    }
    if (this.outage === "unreachable") {
      return finish(response, new Rejection(503, "no-leader", DETAIL));
    }
    if (this.outage === "lost-responses") {
      // A response without a socket goes nowhere.
      const lost = new http.ServerResponse(request);
      await this.#fake.handle(request, lost);
      lost.emit("close");
    }
    finish(response, new Rejection(504, "unknown-outcome", DETAIL, { outcome: "unknown" }));
  }
}

module.exports = { Gateway };
