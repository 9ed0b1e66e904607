// The nodes of a cluster: finds one that answers, and repeats what was lost.
//
// A request goes to one node. If that node is silent for a while, the next one is asked as well,
// and the first answer counts: a hung node delays a call by that while only, and a slow cluster
// still answers. This is safe because every request that changes something is repeatable, or is
// sent once.
//
//     answered   return it, or throw what the cluster refused
//     missed     certainly not done: ask the next node
//     doubt      perhaps done: ask the next node; without an answer the outcome is unknown
//
// A certificate that no node accepts ends the call: it would be refused again.

import { Attempt, Failed, pace, Uncertified } from "./attempt.js";
import { clock } from "./clock.js";
import { Connections } from "./connection.js";
import { Refused, SettingsError, uncertified, UnknownOutcome, Unreachable } from "./errors.js";
import { Keeper } from "./keeper.js";
import { sendMany } from "./many.js";
import { Room } from "./room.js";

/** @typedef {import("./attempt.js").Answer} Answer */
/** @typedef {import("./requests.js").Request} Request */
/** @typedef {import("./settings.js").Endpoint} Endpoint */
/** @typedef {import("./settings.js").Settings} Settings */

/**
 * @typedef {Answer & { firstSentAt: number }} Result An answer, and when the first node was asked.
 */

/** The time for an answer grows so much with each silent node, to spare a cluster that is slow. */
const PATIENCE_GROWTH = 1.5;
/**
 * Proxies and nodes of earlier releases know no connections for many calls. They are asked again after
 * so many milliseconds.
 */
const MANY_PAUSE = 60_000;
/** First and longest pause in milliseconds after all nodes failed; half of it is random. */
const PAUSE_LEAST = 50;
const PAUSE_MOST = 1_000;
/** The pause of a try that is too late. The call ends first. */
const PAUSE_BEYOND = 3_600_000;

/** The nodes that the settings name, and the connections to them. */
export class Nodes {
  #connections;
  #endpoints;
  #first;
  /** When connections for many calls are tried again. */
  #manyFrom = 0;
  #room = new Room();
  #roomOfRenewals = new Room();

  /** @param {Settings} settings */
  constructor(settings) {
    this.#connections = new Connections(settings);
    this.#endpoints = settings.endpoints;
    /** Index of the node that is asked first: the last one that gave no reason for doubt. */
    this.#first = 0;
    this.keeper = new Keeper((...renewals) => this.askMany(...renewals));
  }

  /**
   * Returns the answer to a request, within so many milliseconds.
   * @param {Request} request
   * @param {number} limit
   * @param {object} how
   * @param {number} [how.patience] After so long the next node is asked, too.
   * @param {boolean} [how.isBackground] Does not keep the process alive.
   * @param {boolean} [how.isRenewal] Other calls do not hold it up.
   * @param {{ sends: number }} [how.tally] Learns how often the request was sent, also if the call
   *   fails.
   * @returns {Promise<Result>}
   */
  async ask(request, limit, how = {}) {
    const ends = performance.now() + limit;
    const room = how.isRenewal ? this.#roomOfRenewals : this.#room;
    // Nodes are no slower for a call that waits here, so the patience with them begins later.
    if (!await room.enter(limit, how.isBackground ?? false)) {
      throw unreachable("too many calls of this program are under way");
    }
    try {
      return await this.#ask(request, ends, how);
    } finally {
      room.leave();
    }
  }

  /**
   * @param {Request} request
   * @param {number} ends
   * @param {NonNullable<Parameters<Nodes["ask"]>[2]>} how
   * @returns {Promise<Result>}
   */
  async #ask(request, ends, { patience = pace.patience, isBackground = false, isRenewal, tally }) {
    // Even the latest try of a renewal may save the lock.
    const search = new Search(this, request, isBackground, isRenewal ? Infinity : ends);
    /** @type {Set<Attempt>} */
    const running = new Set();
    try {
      for (let left; (left = ends - performance.now()) > 0;) {
        const newest = search.next().ask(left);
        running.add(newest);
        const movesOn = request.isOnce ? ends : performance.now() + newest.pause + patience;
        while (running.has(newest)) {
          const wait = Math.min(movesOn, ends) - performance.now();
          const ended = await firstOf(running, wait, isBackground);
          if (ended === undefined) {
            this.avoid(newest);
            patience *= PATIENCE_GROWTH;
            break;
          }
          running.delete(ended);
          const answer = search.judge(ended);
          if (answer !== undefined) {
            return answer;
          }
        }
      }
    } finally {
      running.forEach((attempt) => attempt.cancel());
      if (tally !== undefined) {
        tally.sends = search.sends;
      }
    }
    throw search.failure();
  }

  /**
   * Sends requests over one connection, and passes the number and answer of each on. Leaves out those
   * that are refused, and those that no node answers: they may do better alone.
   * @param {readonly Request[]} requests
   * @param {number} patience
   * @param {(index: number, answer: Answer) => void} hear
   */
  async askMany(requests, patience, hear) {
    if (performance.now() < this.#manyFrom) {
      return;
    }
    let [answered, strange] = [0, 0];
    this.#connections.access.look();
    for (const endpoint of this.inOrder()) {
      let address = "";
      const note = (/** @type {Answer | undefined} */ answer) => {
        answered += 1;
        if (answer !== undefined) {
          hear(answered - 1, answer);
        }
      };
      const left = requests.slice(answered);
      try {
        return await sendMany(this.#connections, endpoint, left, patience, note, (found) => {
          address = found;
        });
      } catch (error) {
        if (error instanceof Failed && error.isForeign) {
          strange += 1;
        } else {
          this.avoid({ endpoint, address });
        }
      }
    }
    if (strange === this.#endpoints.length) {
      this.#manyFrom = performance.now() + MANY_PAUSE;
    }
  }

  /**
   * Waits for the answer over a stream of events, and moves on from nodes that go silent.
   * @param {Request} request
   * @param {number} limit
   * @param {(event: any) => void} hear Gets each place in a queue.
   * @param {AbortSignal} signal Ends the wait. The caller knows whether something is left behind.
   * @returns {Promise<Result>}
   */
  async follow(request, limit, hear, signal) {
    const ends = performance.now() + limit;
    const search = new Search(this, request, false, ends);
    let patience = pace.patience;
    for (let left = limit; left > 0; left = ends - performance.now()) {
      const first = Math.min(patience, pace.silence);
      const attempt = search.next().listen(hear, first, search.sendsUntil);
      const stop = () => attempt.cancel();
      signal.addEventListener("abort", stop, { once: true });
      const ended = await firstOf(new Set([attempt]), left, false);
      signal.removeEventListener("abort", stop);
      attempt.cancel();
      signal.throwIfAborted();
      if (ended === undefined) {
        break;
      }
      const answer = search.judge(ended);
      if (answer !== undefined) {
        return answer;
      }
      patience *= attempt.isHeard ? 1 : PATIENCE_GROWTH;
    }
    throw search.failure();
  }

  /**
   * Asks all nodes once, side by side, and returns what those that answer say.
   * @param {Request} request
   * @param {number} limit
   */
  async each(request, limit) {
    const attempts = this.#endpoints.map((endpoint) => this.attempt(request, endpoint, 0, false));
    const ended = await Promise.all(attempts.map((attempt) => attempt.ask(limit).ended));
    const refused = ended.find(({ error }) => error !== undefined && !(error instanceof Failed));
    if (refused !== undefined) {
      throw refused.error;
    }
    const answers = ended.flatMap(({ answer }) => answer === undefined ? [] : [answer.data]);
    if (answers.length === 0) {
      throw unreachable(/** @type {Failed} */ (ended[0]?.error).message);
    }
    return answers;
  }

  /**
   * Lets later calls begin with another node, and later tries with another address.
   * @param {{ endpoint: Endpoint, address: string }} failed
   */
  avoid({ endpoint, address }) {
    if (this.#endpoints[this.#first] === endpoint) {
      this.#first = (this.#first + 1) % this.#endpoints.length;
    }
    this.#connections.avoid(endpoint, address);
  }

  /** Returns the nodes in the order in which a call tries them. */
  inOrder() {
    return [...this.#endpoints.slice(this.#first), ...this.#endpoints.slice(0, this.#first)];
  }

  /**
   * Returns a try that has not begun.
   * @param {Request} request
   * @param {Endpoint} endpoint
   * @param {number} pause
   * @param {boolean} isBackground
   */
  attempt(request, endpoint, pause, isBackground) {
    return new Attempt(this.#connections, request, endpoint, pause, isBackground);
  }
}

/**
 * Returns the first try that ends within so many milliseconds.
 * @param {Set<Attempt>} running
 * @param {number} span
 * @param {boolean} isBackground
 * @returns {Promise<Attempt | undefined>}
 */
function firstOf(running, span, isBackground) {
  return new Promise((resolve) => {
    const timer = setTimeout(() => resolve(undefined), Math.max(span, 0));
    if (isBackground) {
      timer.unref();
    }
    for (const attempt of running) {
      attempt.ended.then(() => {
        clearTimeout(timer);
        resolve(attempt);
      });
    }
  });
}

/** One call on its way through the nodes, and what is known of its outcome. */
class Search {
  /** @type {Attempt[]} */
  #attempts = [];
  #endpoints;
  #firstSentAt;
  #foreign;
  #isBackground;
  #nodes;
  #request;
  #uncertified;
  /**
   * Why each node that failed gave no answer.
   * @type {Map<Endpoint, string>}
   */
  #reasons = new Map();

  /**
   * @param {Nodes} nodes
   * @param {Request} request
   * @param {boolean} isBackground
   * @param {number} ends
   */
  constructor(nodes, request, isBackground, ends) {
    this.#nodes = nodes;
    this.#request = request;
    this.#isBackground = isBackground;
    this.#endpoints = nodes.inOrder();
    this.#firstSentAt = clock.now();
    this.#uncertified = "";
    this.#foreign = 0;
    const lastTry = Math.min(pace.lastTry, (ends - performance.now()) / 2);
    /** A later try would be cut off, and turn a certain refusal into an unknown outcome. */
    this.sendsUntil = request.method === "GET" ? Infinity : ends - lastTry;
  }

  /** Returns the next try. After each round of all nodes it begins with a pause. */
  next() {
    const count = this.#endpoints.length;
    const [round, place] = [
      Math.floor(this.#attempts.length / count),
      this.#attempts.length % count,
    ];
    const longest = Math.min(PAUSE_LEAST * 2 ** Math.min(round, 10), PAUSE_MOST);
    let pause = round > 0 && place === 0 ? longest * (0.5 + Math.random() / 2) : 0;
    const isTooLate = performance.now() + pause > this.sendsUntil;
    if (isTooLate && this.#attempts.length > 0 && !this.#inDoubt) {
      pause = PAUSE_BEYOND;
    }
    const endpoint = /** @type {Endpoint} */ (this.#endpoints[place]);
    const attempt = this.#nodes.attempt(this.#request, endpoint, pause, this.#isBackground);
    this.#attempts.push(attempt);
    return attempt;
  }

  /**
   * Returns the answer that a try brought, or nothing if another try may do better.
   * @param {Attempt} ended
   * @returns {Result | undefined}
   */
  judge(ended) {
    const { answer, error, endpoint } = ended;
    if (answer !== undefined) {
      return { ...answer, firstSentAt: this.#firstSentAt };
    }
    if (!(error instanceof Failed)) {
      const saysLittle = error instanceof SettingsError || isOfOneCopy(error);
      throw saysLittle && this.#inDoubt ? this.failure(error.message) : error;
    }
    this.#nodes.avoid(ended);
    // The end of the call says less than what the node answered before.
    if (!error.isLate || !this.#reasons.has(endpoint)) {
      this.#reasons.set(endpoint, error.message);
    }
    this.#foreign = error.isForeign ? this.#foreign + 1 : 0;
    if (error instanceof Uncertified) {
      this.#uncertified = error.message;
    }
    if (this.#inDoubt && this.#request.isOnce) {
      throw this.failure();
    }
    const isRound = this.#attempts.length >= this.#endpoints.length;
    if (this.#foreign >= this.#endpoints.length && !this.#inDoubt) {
      throw new Unreachable(`${error.message}; check the endpoints`);
    }
    // Nodes learn of authorities one after the other: one that took the request accepts it.
    const isAccepted = this.#attempts.some((attempt) => attempt.isHeard || attempt.inDoubt);
    if (this.#uncertified !== "" && isRound && !isAccepted) {
      throw uncertified(this.#uncertified);
    }
    return undefined;
  }

  /** How often the request was sent. */
  get sends() {
    return this.#attempts.reduce((sum, attempt) => sum + attempt.sends, 0);
  }

  get #inDoubt() {
    return this.#request.method !== "GET" && this.#attempts.some((attempt) => attempt.inDoubt);
  }

  /**
   * Returns the error for a call that no node answered.
   * @param {string} [why]
   */
  failure(why = [...this.#reasons.values()].join("; ") || "no node answered") {
    if (this.#inDoubt) {
      return new UnknownOutcome(
        `the answer was lost, and the request may have taken effect (${why}); look at the lock ` +
          "before you act on either",
      );
    }
    return unreachable(why);
  }
}

/**
 * Returns whether a refusal says nothing of other copies of the request: room is judged for each.
 * @param {unknown} error
 * @returns {error is Refused}
 */
export function isOfOneCopy(error) {
  if (!(error instanceof Refused)) return false;
  return Number(error.problem.status) === 429 || error.problem.outcome === "unknown";
}

/** @param {string} why */
function unreachable(why) {
  return new Unreachable(
    `no node could answer in time (${why}); check the endpoints, and whether the nodes run and ` +
      "have a majority",
  );
}
