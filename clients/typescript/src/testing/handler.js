// The HTTP API of the fake cluster. It rejects every request and field that it does not implement,
// so that a test cannot pass because an option was ignored.

"use strict";

const { performance, setTimeout } = require("../builtins.js");
const { Refused } = require("../errors.js");
const { storedMetadata, validateAcquire } = require("../validation.js");
const { describe, leaseGone, LockTable, Rejection, remaining } = require("./table.js");

/** @typedef {import("node:http").IncomingMessage} Request */
/** @typedef {import("node:http").ServerResponse} Response */
/** @typedef {import("./table.js").Acquire} Acquire */
/** @typedef {import("./table.js").Lease} Lease */

const CLAIM_FIELDS = ["mode", "permits", "limit", "lock_delay_ms"];
const REQUEST_FIELDS = ["owner", "metadata", "ttl_ms", "wait_ms", "grace_ms", "request_id", "once"];
/** Milliseconds between two checks for expired leases and waits. */
const ADVANCE_INTERVAL = 20;
/** Milliseconds between two heartbeats on an event stream. */
const PING_INTERVAL = 5_000;
/** A waiter that has closed its connection keeps its position for at most this many milliseconds. */
const GRACE_AFTER_CLOSE_MAX = 3_000;

class FakeServer {
  #table = new LockTable();
  /** @type {Set<Response>} The open waits and watches. */
  #streams = new Set();
  #pingedAt = performance.now();
  #isTimerArmed = false;
  #isClosed = false;

  /**
   * Handles a request of `node:http`.
   * @param {Request} request
   * @param {Response} response
   */
  async handle(request, response) {
    try {
      let text = "";
      for await (const part of request.setEncoding("utf8")) {
        text += part;
      }
      const result = this.#route(request, response, text === "" ? {} : JSON.parse(text));
      if (result !== undefined) {
        finish(response, result);
      }
    } catch (error) {
      finish(response, rejectionOf(error));
    }
    this.#armTimer();
  }

  /** Fails all waits and watches, which would otherwise keep the test process alive. */
  close() {
    this.#isClosed = true;
    this.#streams.forEach((response) => response.destroy());
  }

  /**
   * Returns the body of the response, or `undefined` if the response is completed later.
   * @param {Request} request
   * @param {Response} response
   * @param {any} body
   */
  #route({ method, url = "", headers }, response, body) {
    const [path = "", search] = url.split("?");
    const query = new URLSearchParams(search);
    const name = decodeURIComponent(path.slice("/v1/locks/".length));
    const id = path.split("/")[3] ?? "";
    const isStream = Boolean(headers.accept?.startsWith("text/event-stream"));
    if (isStream && this.#isClosed) {
      throw new Rejection(400, "bad-request", "the fake cluster is closed; create a new one");
    }
    const route = path.replace(/^(\/v1\/locks)\/.*|^(\/v1\/leases)\/\w+/, "$1$2/*");
    switch (`${method} ${route}`) {
      case "POST /v1/locks/*":
      case "POST /v1/locks":
        return this.#acquire(route === "/v1/locks" ? undefined : name, body, response, isStream);
      case "GET /v1/locks/*":
        return this.#table.state(name);
      case "GET /v1/locks":
        return this.#list(query.get("prefix") ?? "");
      case "DELETE /v1/locks/*":
        return this.#forceRelease(name, query);
      case "POST /v1/leases/*/renew":
        return this.#renew(this.#lease(id));
      case "DELETE /v1/leases/*":
        return this.#release(this.#lease(id));
      case "POST /v1/failures":
        if (body.keep) {
          throw unsupported("the field `keep`");
        }
        return { leases: body.lease_ids.map((/** @type {string} */ it) => this.#fail(it, body)) };
      case "GET /v1/watch":
        return this.#watch(query, response);
      default:
        throw unsupported(`${method} ${path}`);
    }
  }

  /**
   * @param {string | undefined} name Undefined for a multi-lock request.
   * @param {any} body
   * @param {Response} response
   * @param {boolean} isStream
   */
  #acquire(name, body, response, isStream) {
    const known = [...REQUEST_FIELDS, ...(name === undefined ? ["locks"] : CLAIM_FIELDS)];
    const unknown = Object.keys(body).find((field) => !known.includes(field));
    if (unknown !== undefined) {
      throw unsupported(`the field \`${unknown}\``);
    }
    /** @type {import("./table.js").Claim[]} */
    const claims = (body.locks ?? [{ ...body, name }]).map((/** @type {any} */ claim) => {
      const { mode = "exclusive", permits, limit, lock_delay_ms } = claim;
      return { name: claim.name, mode, permits, limit, lock_delay_ms };
    });
    if (new Set(claims.map((claim) => claim.name)).size < claims.length) {
      throw new Rejection(400, "bad-request", "a lock is listed twice; list each lock once");
    }
    const metadata = storedMetadata(body.metadata ?? {});
    validateAcquire(claims, { owner: body.owner, metadata });
    this.#attach(this.#table.acquire({ ...body, metadata }, claims), response, isStream);
    return undefined;
  }

  /**
   * Reports the queue positions of a request, and then its result.
   * @param {Acquire} request
   * @param {Response} response
   * @param {boolean} isStream
   */
  #attach(request, response, isStream) {
    /** @type {Map<Lease, number>} */
    const reported = new Map();
    const notify = () => {
      if (request.rejection !== undefined || request.granted < Infinity) {
        request.notify = () => {};
        return finish(response, resultOf(request));
      }
      for (const lease of isStream ? request.leases : []) {
        const position = this.#table.lock(lease.name).queue.indexOf(lease) + 1;
        if (reported.get(lease) !== position) {
          reported.set(lease, position);
          const event = { lock: lease.name, lease_id: lease.id, position };
          this.#open(response).write(frame("queued", event));
        }
      }
    };
    request.notify = notify;
    request.abandoned = Infinity;
    response.once("close", () => {
      // A retry on another connection may have taken over.
      if (request.notify === notify) {
        request.notify = () => {};
        const grace = Math.min(request.body.grace_ms ?? 0, GRACE_AFTER_CLOSE_MAX);
        request.abandoned = performance.now() + grace;
      }
    });
    notify();
  }

  /** @param {string} id */
  #lease(id) {
    const lease = this.#table.leases.get(id);
    if (lease === undefined) {
      throw new Rejection(404, "lease-unknown", "no lease has this ID; acquire the lock again");
    }
    return lease;
  }

  /** @param {Lease} lease */
  #renew(lease) {
    if (lease.end !== undefined) {
      throw leaseGone(lease);
    }
    lease.expires = performance.now() + lease.request.body.ttl_ms;
    const { queue_length, waiters } = this.#table.state(lease.name);
    return { ...leaseBody(lease), waiting: queue_length, wanted_by: waiters[0] };
  }

  /** @param {Lease} lease */
  #release(lease) {
    const released = lease.end === undefined;
    if (released) {
      this.#table.end(lease, "released");
    } else if (lease.end?.how !== "released") {
      throw leaseGone(lease);
    }
    return { released, lease_id: lease.id, lock: lease.name };
  }

  /**
   * Releases one lease of a failure report.
   * @param {string} id
   * @param {{ result: string }} report
   */
  #fail(id, { result }) {
    try {
      const lease = this.#lease(id);
      if (lease.end === undefined) {
        if (lease.token === 0) {
          throw new Rejection(409, "lease-waiting", "the lease is not granted yet");
        }
        lease.hasFailed = true;
        const delay = result === "stopped" ? lease.lock_delay_ms : 0;
        this.#table.end(lease, "released", { delay });
      }
      return { status: "released", lock: this.#release(lease).lock, token: lease.token };
    } catch (error) {
      return { status: "lost", problem: rejectionOf(error).problem };
    }
  }

  /**
   * @param {string} name
   * @param {URLSearchParams} query
   */
  #forceRelease(name, query) {
    const [token, delay] = [query.get("token"), query.get("lock_delay_ms")];
    const entry = this.#table.lock(name);
    const leases = entry.holders.filter((it) => token === null || it.token === Number(token));
    if (token !== null && leases.length === 0) {
      throw new Rejection(409, "token-stale", `fencing token ${token} does not hold \`${name}\``);
    }
    if (delay !== null) {
      entry.delayedUntil = 0;
    }
    for (const lease of leases) {
      const options = {
        reason: query.get("reason") ?? "",
        delay: Number(delay ?? remaining(lease)),
      };
      this.#table.end(lease, "forced", options);
    }
    this.#table.grantWaiters(name);
    return { lock: name, released: leases.map((lease) => ({ token: lease.token })) };
  }

  /** @param {string} prefix */
  #list(prefix) {
    const names = [...this.#table.locks].flatMap(([name, { holders, queue, delayedUntil }]) => {
      return name.startsWith(prefix) && holders.length + queue.length + delayedUntil > 0
        ? name
        : [];
    });
    return { locks: names.sort().map((name) => this.#table.state(name)), cursor: null };
  }

  /**
   * @param {URLSearchParams} query
   * @param {Response} response
   */
  #watch(query, response) {
    const { events, watchers } = this.#table;
    let sent = Math.max(Number(query.get("from_revision") ?? events.length + 1) - 1, 0);
    const flush = () => {
      for (const event of events.slice(sent)) {
        sent = event.revision;
        if (event.lock.startsWith(query.get("prefix") ?? "")) {
          response.write(`id: ${sent}\n${frame(event.type, event)}`);
        }
      }
    };
    this.#open(response).write(`id: ${sent}\n: ping\n\n`);
    watchers.add(flush);
    response.once("close", () => watchers.delete(flush));
    flush();
    return undefined;
  }

  /**
   * Starts an event stream, unless it has started.
   * @param {Response} response
   */
  #open(response) {
    if (!response.headersSent) {
      response.writeHead(200, { "Content-Type": "text/event-stream" });
      this.#streams.add(response.once("close", () => this.#streams.delete(response)));
    }
    return response;
  }

  #armTimer() {
    if (this.#isTimerArmed) {
      return;
    }
    this.#isTimerArmed = true;
    setTimeout(() => {
      this.#isTimerArmed = false;
      if (performance.now() - this.#pingedAt > PING_INTERVAL) {
        this.#pingedAt = performance.now();
        this.#streams.forEach((response) => response.writableEnded || response.write(": ping\n\n"));
      }
      if (this.#table.advance() || this.#streams.size > 0) {
        this.#armTimer();
      }
    }, ADVANCE_INTERVAL).unref();
  }
}

/**
 * Returns the response to an acquire that no longer waits.
 * @param {Acquire} request
 */
function resultOf({ body, leases, rejection }) {
  const ended = leases.find((lease) => lease.end !== undefined);
  if (ended !== undefined) {
    return rejection ?? leaseGone(ended);
  }
  const bodies = leases.map(leaseBody);
  return body.locks === undefined ? Object(bodies[0]) : { leases: bodies };
}

/** @param {Lease} lease */
function leaseBody(lease) {
  const { id, name, token, request } = lease;
  return {
    ...describe(lease),
    lease_id: id,
    lock: name,
    token,
    ttl_ms: request.body.ttl_ms,
    remaining_ms: remaining(lease),
    waited_ms: Math.floor(request.granted - request.arrived),
  };
}

/**
 * Sends a result as a plain response, or as the final event of a stream.
 * @param {Response} response
 * @param {object} result
 */
function finish(response, result) {
  const problem = result instanceof Rejection ? result.problem : undefined;
  if (response.headersSent) {
    response.end(frame(problem ? "refused" : "granted", problem ?? result));
  } else {
    const type = problem ? "application/problem+json" : "application/json";
    response.writeHead(problem?.status ?? 200, { "Content-Type": type });
    response.end(JSON.stringify(problem ?? result));
  }
}

/**
 * @param {string} kind
 * @param {object} data
 */
function frame(kind, data) {
  return `event: ${kind}\ndata: ${JSON.stringify(data)}\n\n`;
}

/** @param {unknown} error Thrown while a request was handled. */
function rejectionOf(error) {
  if (error instanceof Refused) {
    return new Rejection(Number(error.problem.status), error.type, error.message);
  }
  return error instanceof Rejection ? error : new Rejection(400, "bad-request", String(error));
}

/** @param {string} what */
function unsupported(what) {
  const detail = `the fake cluster does not support ${what}; use startCluster() for this test`;
  return new Rejection(400, "bad-request", detail);
}

module.exports = { FakeServer, finish };
