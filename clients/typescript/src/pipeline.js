// Pipelines many requests over one connection. The node processes them concurrently.

"use strict";

const { AttemptError } = require("./attempt.js");
const { performance } = require("./builtins.js");
const { clock } = require("./clock.js");
const { startTimer } = require("./timer.js");

/** @typedef {import("./attempt.js").Reply} Reply */
/** @typedef {import("./connection.js").Connections} Connections */
/** @typedef {import("./requests.js").Request} Request */
/** @typedef {import("./settings.js").Endpoint} Endpoint */

/** Upgrades a connection to one that carries pipelined requests. */
const UPGRADE = { method: "GET", path: "/v1/calls", expects: "" };

/**
 * Sends requests without bodies, and calls `listener` with each reply in order. A rejected request
 * is reported as `undefined`.
 *
 * Fails if the node sends nothing for `timeout` milliseconds, or does not support the upgrade.
 * @param {Connections} connections
 * @param {Endpoint} endpoint
 * @param {readonly Request[]} requests
 * @param {number} timeout
 * @param {(reply: Reply | undefined) => void} listener
 * @param {(address: string) => void} onAddress
 * @returns {Promise<void>}
 */
function runPipelined(connections, endpoint, requests, timeout, listener, onAddress) {
  return new Promise((resolve, reject) => {
    const how = { accept: "*/*", isBackground: true, isFresh: true, isUpgrade: true, onAddress };
    const { sent, admit } = connections.send(endpoint, UPGRADE, how);
    const startedAt = performance.now();
    let isStopped = false;
    const startWatchdog = (/** @type {{ destroy(error: Error): void }} */ stream) => {
      const late = () => {
        isStopped = true;
        connections.streak.recordStopped(startedAt);
        stream.destroy(new Error("timed out waiting for a response"));
      };
      return startTimer(timeout, late, { isBackground: true });
    };
    let cancelWatchdog = startWatchdog(sent);
    const end = (/** @type {Error | undefined} */ error) => {
      isStopped = true;
      cancelWatchdog();
      sent.destroy();
      error === undefined ? resolve() : reject(error);
    };
    sent.on("error", (error) => {
      if (!isStopped) {
        connections.streak.end();
      }
      end(error);
    });
    const isAdmitted = (/** @type {import("node:http").IncomingMessage} */ response) => {
      try {
        // The body is not read. After any 421, the caller tries the next node.
        admit(response, response.statusCode === 421 ? "wrong-cluster" : undefined);
        return true;
      } catch (error) {
        end(/** @type {Error} */ (error));
        return false;
      }
    };
    sent.on("response", (response) => {
      if (!isAdmitted(response)) {
        return;
      }
      const { statusCode = 0 } = response;
      const isForeign = statusCode < 500 && ![401, 403, 429].includes(statusCode);
      end(new AttemptError(`${endpoint.text} does not support pipelining`, { isForeign }));
    });
    sent.on("upgrade", (response, socket, head) => {
      if (!isAdmitted(response)) {
        socket.destroy();
        return;
      }
      const sentAt = clock.now();
      const replies = new PipelineParser();
      let count = 0;
      const read = (/** @type {Buffer} */ part) => {
        cancelWatchdog();
        cancelWatchdog = startWatchdog(socket);
        try {
          for (const { status, body } of replies.feed(part)) {
            const data = status === 200 ? JSON.parse(body) : {};
            listener((requests[count++]?.expects ?? "") in data ? { data, sentAt } : undefined);
          }
        } catch (error) {
          socket.destroy(/** @type {Error} */ (error));
          return;
        }
        if (count >= requests.length) {
          socket.destroy();
          end(undefined);
        }
      };
      socket.on("error", end);
      socket.on("close", () => end(new Error("the connection was closed")));
      socket.on("data", read);
      socket.write(
        requests.map(({ method, path }) => {
          return `${method} ${path} HTTP/1.1\r\nHost: oarlock\r\nContent-Length: 0\r\n\r\n`;
        }).join(""),
      );
      read(head);
    });
  });
}

/** Incremental parser for the responses on a pipelined connection. */
class PipelineParser {
  #rest = Buffer.alloc(0);

  /**
   * Consumes bytes, and returns the responses that they complete.
   * @param {Buffer} part
   */
  feed(part) {
    const data = Buffer.concat([this.#rest, part]);
    const found = [];
    let begins = 0;
    for (let ends; (ends = data.indexOf("\r\n\r\n", begins)) >= 0;) {
      const head = data.toString("latin1", begins, ends);
      const status = /^HTTP\/1\.1 (\d{3})/.exec(head)?.[1];
      const length = /\r\ncontent-length: *(\d+)/i.exec(head)?.[1];
      if (status === undefined || length === undefined) {
        throw new Error("the response is not HTTP/1.1 or has no Content-Length");
      }
      const next = ends + 4 + Number(length);
      if (data.length < next) {
        break;
      }
      found.push({ status: Number(status), body: data.toString("utf8", ends + 4, next) });
      begins = next;
    }
    this.#rest = data.subarray(begins);
    return found;
  }
}

module.exports = { runPipelined };
