// Binds a client to one cluster.
//
// An address can lead to another cluster: a wrong entry among the endpoints, a reused IP address, or
// nodes that have lost their disks. That cluster would grant locks that are held in this one. The
// client therefore keeps the first cluster ID that it receives, sends it with every request, and uses
// no response that has another ID. Only a restore replaces the ID, because locks survive a restore.
//
// If an operator replaces the cluster, a call eventually ends the binding (call.js). An ended binding
// sends nothing any more. The client creates a new `Nodes` for its later calls, while every earlier
// call, lock and watch keeps the old `Nodes`, and therefore cannot continue in the new cluster.

"use strict";

/** The format of a cluster ID. */
const CLUSTER_ID = /^[0-9a-f]{32}$/i;

class ClusterBinding {
  /** @type {Set<(successor: ClusterBinding) => void>} */
  #listeners = new Set();
  /** @type {ClusterBinding | undefined} */
  #successor;
  /** @type {string | undefined} */
  #namedId;

  /** Why the binding has ended; empty until then. */
  endReason = "";
  /** Whether a node of this cluster has responded. Not all nodes send an ID, so the body decides. */
  hasReachedNode = false;

  /** @param {string} [id] The ID that the user has specified. */
  constructor(id) {
    this.id = id;
    this.#namedId = id;
  }

  /**
   * Throws `WrongClusterError` if a response is from another cluster. Otherwise, keeps its ID.
   * @param {import("node:http").IncomingHttpHeaders} headers
   * @param {unknown} [problemType] The type of the error in a response with the status 421.
   */
  check(headers, problemType) {
    const id = idOf(headers["oarlock-cluster"]);
    const isOwn = id === undefined || this.id === undefined || id === this.id ||
      idOf(headers["oarlock-restored-from"]) === this.id;
    const isRejection = problemType === "wrong-cluster";
    if (!isOwn || isRejection) {
      throw new WrongClusterError(id, this.id, isRejection);
    }
    this.id = id ?? this.id;
  }

  /**
   * Ends the binding because all endpoints belong to another cluster, and returns the reason.
   *
   * A client with a named cluster only returns to that ID, if it has followed a restore. Another
   * restore of the same backup accepts the named ID, but not that of the first restore.
   * @param {string | undefined} otherId
   */
  changeTo(otherId) {
    const reason = `the endpoints now belong to ${describe(otherId)}, not to ${describe(this.id)}`;
    const nextId = this.#namedId ?? otherId;
    if (nextId === this.id || this.#successor !== undefined) {
      return reason;
    }

    const successor = new ClusterBinding(this.#namedId);
    successor.id = nextId;
    successor.hasReachedNode = true;
    this.#successor = successor;
    this.endReason = reason;
    this.#listeners.forEach((listener) => listener(successor));
    this.#listeners.clear();
    return reason;
  }

  /**
   * Calls `listener` when the binding ends, or immediately if it has ended. Returns a function that
   * removes the listener. An `AbortSignal` would take linear time for each of thousands of waiters.
   * @param {(successor: ClusterBinding) => void} listener
   */
  onEnd(listener) {
    if (this.#successor === undefined) {
      this.#listeners.add(listener);
    } else {
      listener(this.#successor);
    }
    return () => void this.#listeners.delete(listener);
  }

  /**
   * Returns the result of a promise, or `undefined` if the binding ends first.
   * @template T
   * @param {Promise<T>} promise
   * @returns {Promise<T | undefined>}
   */
  unlessEnded(promise) {
    return new Promise((resolve, reject) => {
      const removeListener = this.onEnd(() => resolve(undefined));
      promise.then(resolve, reject).finally(removeListener);
    });
  }
}

/** A node of another cluster responded. */
class WrongClusterError extends Error {
  /**
   * @param {string | undefined} otherId `oarlock dev` rejects a request without sending its own ID.
   * @param {string | undefined} ownId
   * @param {boolean} wasNotApplied Only 421 `wrong-cluster` proves that. Any other response may come
   *   from a restored cluster that has applied the request, through a proxy that drops a header.
   */
  constructor(otherId, ownId, wasNotApplied) {
    super(`the node belongs to ${describe(otherId)}, but this client uses ${describe(ownId)}`);
    this.otherId = otherId;
    this.wasNotApplied = wasNotApplied;
  }
}

/** @param {string | string[] | undefined} header */
function idOf(header) {
  return typeof header === "string" && CLUSTER_ID.test(header) ? header.toLowerCase() : undefined;
}

/** @param {string | undefined} id */
function describe(id) {
  return id === undefined ? "another cluster" : `cluster ${id}`;
}

module.exports = { CLUSTER_ID, ClusterBinding, WrongClusterError };
