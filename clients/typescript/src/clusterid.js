// Keeps a client in one cluster.
//
// An address can lead to another cluster: a wrong entry among the endpoints, a reused IP address, or
// nodes that have lost their disks. That cluster would grant locks that are held in this one. The
// client therefore keeps the first cluster ID that it receives, sends it with every request, and uses
// no response that has another ID. Only a restore replaces the ID, because locks survive a restore.
//
// A response of another cluster is only a failed attempt. The client cannot tell a cluster that was
// replaced from one that is down behind a stray address, so its errors leave that to the user.

"use strict";

const { warn } = require("./warn.js");

/** The format of a cluster ID. */
const CLUSTER_ID = /^[0-9a-f]{32}$/i;
const RESTART_ADVICE = "if the cluster was replaced, restart this program";

/** The ID of a client's cluster, and what the responses have shown about it. */
class KnownCluster {
  /** Whether a foreign response was reported since this cluster last responded. */
  #hasWarned = false;

  /**
   * Describes the last response of another cluster, until this cluster responds. All calls share it,
   * because a call can spend its whole time in a queue behind other calls.
   */
  foreignResponse = "";
  /** Whether a node of this cluster has responded. Not all nodes send an ID, so the body decides. */
  hasReachedNode = false;

  /** @param {string} [id] The ID that the user has specified. */
  constructor(id) {
    this.id = id;
  }

  /**
   * Throws `WrongClusterError` if a response is from another cluster. Otherwise, keeps its ID.
   * @param {string} endpoint
   * @param {import("node:http").IncomingHttpHeaders} headers
   * @param {unknown} [problemType] The type of the error in a response with the status 421.
   */
  check(endpoint, headers, problemType) {
    const id = idOf(headers["oarlock-cluster"]);
    // Node joins repeated header lines with commas.
    const ancestors = String(headers["oarlock-restored-from"] ?? "").split(",").map(idOf);
    const isOwn = id === undefined || this.id === undefined || id === this.id ||
      ancestors.includes(this.id);
    const isRejection = problemType === "wrong-cluster";
    if (!isOwn || isRejection) {
      this.foreignResponse = `${endpoint}: the node belongs to ${describe(id)}, but this client ` +
        `uses ${describe(this.id)}`;
      throw new WrongClusterError(this.foreignResponse, isRejection);
    }
    if (id !== undefined) {
      this.id = id;
      this.recordResponse();
    }
  }

  /** Records a response that has passed `check`, and that has the form of a node's. */
  recordResponse() {
    this.hasReachedNode = true;
    this.foreignResponse = "";
    this.#hasWarned = false;
  }

  /**
   * Adds both IDs and advice to the message of a timeout, if another cluster has responded last.
   * @param {string} message
   */
  explain(message) {
    const { foreignResponse } = this;
    if (foreignResponse === "" || message.endsWith(RESTART_ADVICE)) {
      return message;
    }
    const missing = message.includes(foreignResponse) ? [] : [foreignResponse];
    return [message, ...missing, RESTART_ADVICE].join("; ");
  }

  /**
   * Returns the error to throw for a call that has failed, possibly because its signal was aborted.
   *
   * Other calls may share the reason of a signal, so a timeout is replaced with an explained copy.
   * Programs recognize any other reason by its identity, so a warning has the explanation then.
   * @param {unknown} error
   * @param {AbortSignal | undefined} signal
   */
  explainAbort(error, signal) {
    if (this.foreignResponse === "" || !signal?.aborted || error !== signal.reason) {
      return error;
    }
    if (signal.reason?.name === "TimeoutError") {
      const { DOMException } = /** @type {any} */ (globalThis);
      const explained = new DOMException(this.explain(signal.reason.message), "TimeoutError");
      return Object.assign(explained, { cause: error });
    }
    this.warnOnce();
    return error;
  }

  /** Warns of the last foreign response, unless it has done so since this cluster responded. */
  warnOnce() {
    if (this.foreignResponse !== "" && !this.#hasWarned) {
      this.#hasWarned = true;
      warn(this.explain(this.foreignResponse));
    }
  }
}

/** A node of another cluster responded. */
class WrongClusterError extends Error {
  /**
   * @param {string} message
   * @param {boolean} wasNotApplied Only 421 `wrong-cluster` proves that. Any other response may come
   *   from a restored cluster that has applied the request, through a proxy that drops a header.
   */
  constructor(message, wasNotApplied) {
    super(message);
    this.wasNotApplied = wasNotApplied;
  }
}

/** @param {string | string[] | undefined} header */
function idOf(header) {
  const text = String(header).trim();
  return CLUSTER_ID.test(text) ? text.toLowerCase() : undefined;
}

/** @param {string | undefined} id */
function describe(id) {
  return id === undefined ? "another cluster" : `cluster ${id}`;
}

module.exports = { CLUSTER_ID, KnownCluster, WrongClusterError };
