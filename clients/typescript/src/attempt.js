// One request to one node.

import { once } from "node:events";

import { clock, sleep } from "./clock.js";
import {
  explained,
  isDistrusted,
  leave,
  readAll,
  readEvents,
  refusedCertificate,
} from "./connection.js";
import { OarlockError, refusal, Refused } from "./errors.js";

/** @typedef {import("node:http").IncomingMessage} IncomingMessage */
/** @typedef {import("./connection.js").Connections} Connections */
/** @typedef {import("./requests.js").Request} Request */
/** @typedef {import("./settings.js").Endpoint} Endpoint */

/**
 * @typedef {object} Answer What a node answered.
 * @property {any} data
 * @property {number} sentAt When it was asked, by the clock of leases.
 */

/** Longest times in milliseconds, in an object, so that tests can shorten them. */
export const pace = {
  /** After so long without an answer the next node is asked, too. */
  patience: 3_000,
  /** Making a connection, the TLS handshake included. */
  connect: 4_000,
  /** One try. A node itself gives up a request after 10 s. */
  attempt: 12_000,
  /** A node writes to a stream at least every 10 s. One that is silent for longer hangs. */
  silence: 12_000,
  /** What a further try of a change needs before the deadline, or half of a shorter call. */
  lastTry: 200,
};

/** A try that brought no answer. */
export class Failed extends Error {
  /**
   * @param {string} why
   * @param {{ isForeign?: boolean, isLate?: boolean, isDone?: false | undefined }} what
   *   `isForeign`: something else than oarlock answered. `isLate`: the time for an answer was over.
   *   `isDone`: false if the request was certainly not carried out.
   */
  constructor(why, { isForeign = false, isLate = false, isDone } = {}) {
    super(why);
    this.isLate = isLate;
    this.isForeign = isForeign;
    this.isDone = isDone;
  }
}

/** The node refuses the certificate of this client, and had read nothing. */
export class Uncertified extends Failed {
  /** @param {string} why */
  constructor(why) {
    super(why, { isDone: false });
  }
}

export class Attempt {
  #connections;
  #isBackground;
  #request;

  /** How often the request was sent. */
  sends = 0;
  /** Whether the node answered, whatever it said. */
  isHeard = false;
  /** Where the request goes, once that is known. */
  address = "";
  /** @type {Answer | undefined} */
  answer;
  /** @type {unknown} */
  error;
  /** @type {Promise<Attempt>} */
  ended = Promise.resolve(this);

  /** Whether the request was sent, and nothing says that its last copy was not carried out. */
  #isLastInDoubt = false;
  /** Whether an earlier copy left the outcome open. The refusal of a later one does not clear it. */
  #isEarlierInDoubt = false;
  #isOver = false;
  #stop = new AbortController();

  /**
   * @param {Connections} connections
   * @param {Request} request
   * @param {Endpoint} endpoint
   * @param {number} pause Milliseconds before it begins.
   * @param {boolean} isBackground Whether it does not keep the process alive.
   */
  constructor(connections, request, endpoint, pause, isBackground) {
    this.#connections = connections;
    this.#request = request;
    this.endpoint = endpoint;
    this.pause = pause;
    this.#isBackground = isBackground;
  }

  /** Whether the request may have been carried out without an answer. */
  get inDoubt() {
    return this.#isLastInDoubt || this.#isEarlierInDoubt;
  }

  /**
   * Asks for one answer, within so many milliseconds.
   * @param {number} limit
   */
  ask(limit) {
    this.ended = this.#run(() => this.#ask());
    const most = this.#request.isOnce ? limit : Math.min(limit, this.pause + pace.attempt);
    this.#endAfter(most, "no answer in time");
    return this;
  }

  /**
   * Waits for the last event of a stream.
   * @param {(event: any) => void} hear Gets each place in a queue.
   * @param {number} first Milliseconds until the node has to say something.
   * @param {number} sendsUntil If the stream is refused before then, asks again without one.
   */
  listen(hear, first, sendsUntil) {
    this.ended = this.#run(() => this.#listen(hear, first, sendsUntil));
    return this;
  }

  /** Ends it without a result, if it has none yet. */
  cancel() {
    this.#end(new Failed("the call has ended"));
  }

  /** @param {Failed} why */
  #end(why) {
    if (!this.#isOver) {
      this.#stop.abort(why);
    }
  }

  /** @param {() => Promise<Answer>} work */
  async #run(work) {
    try {
      const { signal } = this.#stop;
      await (this.pause > 0 && sleep(this.pause, { signal, ref: !this.#isBackground }));
      signal.throwIfAborted();
      this.answer = await this.#admitted(work);
      this.#isLastInDoubt = false;
    } catch (error) {
      const { aborted, reason } = this.#stop.signal;
      this.error = this.#named(aborted ? reason : error);
      this.#isLastInDoubt &&= !isCertain(this.error);
    }
    this.#isOver = true;
    return this;
  }

  /**
   * Sends the request, and again if its token or certificate was renewed meanwhile.
   * @param {() => Promise<Answer>} work
   */
  async #admitted(work) {
    const { access } = this.#connections;
    access.look();
    for (;;) {
      const used = access.settings;
      try {
        return await work();
      } catch (error) {
        const isRefusal = isAboutAccess(error);
        // A node may break a connection before its reason is read, such as a bad certificate.
        const isBroken = used.tls !== undefined && !(error instanceof OarlockError);
        const mayHelp = !this.#stop.signal.aborted && (isRefusal || isBroken);
        if (!mayHelp || !await access.hasChanged(used) || !isRefusal) {
          throw error;
        }
        if (error instanceof Refused && isUnsure(error)) {
          // The token ended during the wait. The place in the queue goes on.
          throw new Failed(`${this.endpoint.text}: ${error.message}`);
        }
      }
    }
  }

  /**
   * Returns an error that says which node it is about.
   * @param {unknown} error
   */
  #named(error) {
    if (error instanceof OarlockError || error instanceof Failed) {
      return error;
    }
    const found = /** @type {Error & { code?: string }} */ (error);
    const refused = refusedCertificate(found);
    if (refused !== undefined) {
      return new Uncertified(`${this.endpoint.text}: ${refused}`);
    }
    const why = explained(found, this.#connections.settings, this.sends > 0);
    const isForeign = Boolean(found.code?.startsWith("HPE_"));
    return new Failed(`${this.endpoint.text}: ${why}`, {
      isForeign,
      isDone: isForeign ? false : undefined,
    });
  }

  /**
   * @param {number} span
   * @param {string} why
   */
  #endAfter(span, why) {
    const late = () => this.#end(new Failed(`${this.endpoint.text}: ${why}`, { isLate: true }));
    const timer = setTimeout(late, span);
    if (this.#isBackground) {
      timer.unref();
    }
    this.ended.finally(() => clearTimeout(timer));
    return timer;
  }

  /** @returns {Promise<Answer>} */
  async #ask() {
    const { response, sentAt } = await this.#send("application/json");
    return this.#understood(response, await readAll(response), sentAt);
  }

  /**
   * @param {(event: any) => void} hear
   * @param {number} first
   * @param {number} sendsUntil
   * @returns {Promise<Answer>}
   */
  async #listen(hear, first, sendsUntil) {
    let silent = this.#endAfter(first, "no answer in time");
    const alive = () => {
      clearTimeout(silent);
      silent = this.#endAfter(pace.silence, "the node went silent");
    };
    const { response, sentAt } = await this.#send("text/event-stream");
    if (!response.headers["content-type"]?.startsWith("text/event-stream")) {
      const body = await readAll(response);
      try {
        return this.#understood(response, body, sentAt);
      } catch (error) {
        const isBusy = response.statusCode === 429 || response.statusCode === 503;
        if (!isBusy || performance.now() > sendsUntil) {
          throw error;
        }
        this.#isEarlierInDoubt ||= !isCertain(error);
      }
      // Streams have bounds of their own. A wait without one is cut after a while and repeated,
      // because nothing shows that its node lives.
      alive();
      return await this.#ask();
    }
    const last = await lastEvent(readEvents(response, alive), hear);
    if (last === undefined) {
      throw new Failed(`${this.endpoint.text}: the stream ended`);
    }
    leave(response);
    const statusCode = last.kind === "granted" ? 200 : JSON.parse(last.data).status;
    return this.#understood({ statusCode }, last.data, sentAt);
  }

  /**
   * Returns the head of the answer. A node may close an idle connection at the moment at which it
   * is used again: then a new one is taken.
   * @param {string} accept
   */
  async #send(accept) {
    try {
      return await this.#sendOver(accept, Boolean(this.#request.isOnce));
    } catch (error) {
      if (!(error instanceof Stale) || this.#stop.signal.aborted) {
        throw error instanceof Stale ? error.cause : error;
      }
      // The node may have read the request before the connection broke.
      this.#isEarlierInDoubt = true;
      return await this.#sendOver(accept, true);
    }
  }

  /**
   * @param {string} accept
   * @param {boolean} isFresh
   * @returns {Promise<{ response: IncomingMessage, sentAt: number }>}
   */
  async #sendOver(accept, isFresh) {
    const { signal } = this.#stop;
    const sentAt = clock.now();
    const goesTo = (/** @type {string} */ address) => {
      this.address = address;
    };
    const how = { accept, isBackground: this.#isBackground, isFresh, goesTo };
    const sent = this.#connections.send(this.endpoint, this.#request, how);
    const stop = () => sent.destroy(signal.reason);
    signal.addEventListener("abort", stop, { once: true });
    sent.once("close", () => signal.removeEventListener("abort", stop));
    sent.once("socket", (socket) => {
      const connected = () => {
        clearTimeout(late);
        this.#isLastInDoubt = true;
        this.sends += 1;
      };
      const late = setTimeout(() => sent.destroy(new Error("no connection in time")), pace.connect);
      late.unref();
      sent.once("close", () => clearTimeout(late));
      if (sent.reusedSocket) {
        connected();
      } else {
        socket.once(this.#connections.settings.tls ? "secureConnect" : "connect", connected);
      }
    });
    try {
      const [response] = await once(sent, "response");
      this.isHeard = true;
      // Errors after the head belong to those who read the body.
      sent.on("error", () => {});
      return { response, sentAt };
    } catch (error) {
      sent.on("error", () => {});
      const { code } = /** @type {{ code?: string }} */ (error);
      const isStale = sent.reusedSocket && (code === "ECONNRESET" || code === "EPIPE");
      throw isStale ? new Stale("the node had closed the connection", { cause: error }) : error;
    }
  }

  /**
   * Returns a good answer, and throws a refusal or what is wrong with the node.
   * @param {{ statusCode?: number | undefined }} response
   * @param {string} body
   * @param {number} sentAt
   * @returns {Answer}
   */
  #understood({ statusCode: status = 0 }, body, sentAt) {
    const data = parsed(body);
    if (data !== undefined) {
      if (status >= 200 && status < 300 && this.#request.expects in data) {
        return { data, sentAt };
      }
      if (status >= 400 && "type" in data && "outcome" in data) {
        if (status === 408 || status >= 500) {
          const isDone = data.outcome === "not_done" ? false : undefined;
          throw new Failed(`${this.endpoint.text}: ${data.detail}`, { isDone });
        }
        throw refusal(data);
      }
    }
    const start = JSON.stringify(body.slice(0, 200).split(/\s+/).join(" ").slice(0, 80));
    const why =
      `${this.endpoint.text} is no node of oarlock, or is behind a proxy: ${status} ${start}`;
    // A proxy in front of the nodes says so while none of them answers it. One of them may have the
    // request.
    const isForeign = status !== 429 && status < 500;
    throw new Failed(why, { isForeign, isDone: isForeign ? false : undefined });
  }
}

/**
 * Returns the event that ends a wait, if there is one. Newer nodes may tell others, too.
 * @param {AsyncIterable<{ kind: string, data: string }>} events
 * @param {(event: any) => void} hear
 */
async function lastEvent(events, hear) {
  for await (const event of events) {
    if (event.kind === "queued") {
      hear(JSON.parse(event.data));
    } else if (event.kind === "granted" || event.kind === "refused") {
      return event;
    }
  }
  return undefined;
}

/**
 * Returns whether an error says that its copy of the request was not carried out.
 * @param {unknown} error
 */
function isCertain(error) {
  return error instanceof Failed
    ? error.isDone === false
    : error instanceof OarlockError && !isUnsure(error);
}

/**
 * Returns whether a refusal leaves the outcome open, as of a token that is revoked during a wait.
 * @param {OarlockError} error
 */
function isUnsure(error) {
  return error instanceof Refused && error.problem.outcome === "unknown";
}

/**
 * Returns whether another token, certificate or authority could help.
 * @param {unknown} error
 */
function isAboutAccess(error) {
  if (error instanceof Refused) {
    return error.problem.status === 401 || error.problem.status === 403;
  }
  const trouble = /** @type {import("./connection.js").Trouble} */ (error);
  return refusedCertificate(trouble) !== undefined || isDistrusted(trouble);
}

/** A request whose kept connection broke before an answer. */
class Stale extends Error {}

/**
 * Returns the object that a body holds, if it is one.
 * @param {string} body
 * @returns {any}
 */
function parsed(body) {
  try {
    const data = JSON.parse(body);
    return typeof data === "object" && data !== null ? data : undefined;
  } catch {
    return undefined;
  }
}
