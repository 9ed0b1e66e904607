/**
 * Client of oarlock, a replicated lock service.
 *
 *     import { Client } from "oarlock";
 *
 *     await new Client().lock("deploy/prod", { wait: 300 }, async (lock) => {
 *       await deploy({ token: lock.token, signal: lock.signal });
 *     });
 *
 * All durations are seconds.
 */

declare global {
  interface SymbolConstructor {
    readonly asyncDispose: unique symbol;
  }
}

/** Where the cluster is and who asks. An option wins over its variable. */
export interface ClientOptions {
  /**
   * `host:port` of some nodes, separated by commas or white space, or a list. `OARLOCK_ENDPOINTS`;
   * by default those of `oarlock dev`.
   */
  endpoints?: string | Iterable<string> | undefined;
  /** Access token. `OARLOCK_ACCESS_TOKEN`, or a file that `OARLOCK_TOKEN_FILE` names. */
  token?: string | undefined;
  /**
   * Authority of the nodes' certificates, as a file or as the text itself: turns on TLS.
   * `OARLOCK_CA`.
   */
  ca?: string | undefined;
  /** Client certificate, as a file or as the text itself. `OARLOCK_CERT`. */
  cert?: string | undefined;
  /** Key of the client certificate, as a file or as the text itself. `OARLOCK_KEY`. */
  key?: string | undefined;
  /** Sends the token to other machines without TLS, in a private network. `OARLOCK_INSECURE`. */
  insecure?: boolean | undefined;
  /** Bounds each call, not counting the wait that it asks for. 15 by default. */
  timeout?: number | undefined;
}

/** How to take one lock or several. */
export interface AcquireOptions {
  /**
   * How long the lock outlives this process, at least 0.5. It is renewed long before. 30 by
   * default.
   */
  ttl?: number | undefined;
  /**
   * How long to stand in the queue if the lock is held. 0, the default, throws `LockHeld` at once, and
   * `Infinity` waits without an end.
   */
  wait?: number | undefined;
  /**
   * The name of a holder. If it has the lock, this one shares its token at once, and a release
   * leaves the holder its lock. The default is `OARLOCK_AS`, for locks that this holder has or waits
   * for; `false` turns that off.
   */
  as?: string | false | undefined;
  /** Throws `NotHeld` unless that holder has the lock already. */
  held?: boolean | undefined;
  /** Who holds the lock, for people. By default `OARLOCK_OWNER`, `as`, or `user@host:pid`. */
  owner?: string | undefined;
  /** Texts that others see with the owner. */
  metadata?: Readonly<Record<string, string>> | undefined;
  /** A build number, a priority, limits to the hold, or how to pass a freeze. */
  terms?: Terms | undefined;
  /**
   * Gives up: leaves the queue at once, and gives back what was granted meanwhile. Has no effect on
   * a lock that is held.
   */
  signal?: AbortSignal | undefined;
  /** Called with each place in the queue. An error, also of a promise, ends the wait. */
  onWait?: ((place: Place) => unknown) | undefined;
}

/** Terms of a deployment. All nodes have to know them, since release 0.2. */
export interface Terms {
  /** Why the program wants the lock. Others read it when they are refused or wait. */
  reason?: string | undefined;
  /**
   * The number of the build that is deployed. It replaces older builds that wait, and no older one
   * follows it: those throw `Refused` of the type `superseded`.
   */
  build?: number | undefined;
  /** 0 to 9. Greater ones are served first, equal ones in the order of their arrival. */
  priority?: number | undefined;
  /**
   * After how long the lock is lost, however often it is renewed. Its holder hears of it a third of
   * the TTL earlier.
   */
  maxHold?: number | undefined;
  /** How long after the grant no other client gets the lock, even if it is released before. */
  minHold?: number | undefined;
  /**
   * `true` takes one of several locks, the first that is free. A number takes so many of them, all
   * in one step. `tokens` of the lock says which.
   */
  any?: boolean | number | undefined;
  /** Passes the freeze with this lease id. */
  under?: string | undefined;
  /**
   * Passes all freezes and newer builds, for a reason that the audit log keeps. Needs the right
   * `force`.
   */
  override?: string | undefined;
}

/** How to take one of several locks. */
export interface ClaimOptions {
  /** Shares the lock with other shared holders. */
  shared?: boolean | undefined;
  /** Takes so many permits of `limit`, as of a semaphore. 1 by default if there is a `limit`. */
  permits?: number | undefined;
  /** How many permits there are. All clients name the same number. */
  limit?: number | undefined;
  /** How long the lock stays closed if this holder is lost instead of releasing it. */
  lockDelay?: number | undefined;
}

/** One of several locks that are taken together. */
export interface Claim extends ClaimOptions {
  name: string;
}

/** How to take one lock. */
export interface LockOptions extends AcquireOptions, ClaimOptions {}

/** How to take the lock of a job that runs once per tick. */
export interface OnceOptions extends Pick<AcquireOptions, "ttl" | "owner" | "metadata" | "signal"> {
  terms?: Omit<Terms, "minHold"> | undefined;
}

/** How a named holder takes a lock. */
export interface HolderLockOptions extends Omit<LockOptions, "as" | "ttl" | "signal"> {
  /** How long the holder lives after each use of its name: up to 366 days, or `Infinity`. */
  ttl: number;
  /** Ends a wait, and releases nothing: call `release` if the holder should not have the lock. */
  signal?: AbortSignal | undefined;
}

/** A place in the queue of a lock. */
export interface Place {
  lock: string;
  /** 1 for the next in line. */
  position: number;
  /** Estimated seconds until the lock is free, from recent hold times; `null` while unknown. */
  estimate: number | null;
  /** What stands in the way, as a sentence. */
  reason: string;
}

/** A client of one cluster. Keep it: its calls share connections. */
export class Client {
  constructor(options?: ClientOptions);

  /** Takes a lock, works, and gives the lock back. Returns what the work returns. */
  lock<T>(name: string, work: (lock: Lock) => Promise<T> | T): Promise<T>;
  lock<T>(
    name: string,
    options: LockOptions,
    work: (lock: Lock) => Promise<T> | T,
  ): Promise<T>;

  /** Takes several locks together or not at all, works, and gives them back. */
  locks<T>(
    names: Iterable<string | Claim>,
    work: (lock: Lock) => Promise<T> | T,
  ): Promise<T>;
  locks<T>(
    names: Iterable<string | Claim>,
    options: AcquireOptions,
    work: (lock: Lock) => Promise<T> | T,
  ): Promise<T>;

  /** Takes a lock, for `await using` or until `release()`. */
  acquire(name: string, options?: LockOptions): Promise<Lock>;

  /** Takes several locks together or not at all. The order of the names cannot cause a deadlock. */
  acquireAll(names: Iterable<string | Claim>, options?: AcquireOptions): Promise<Lock>;

  /**
   * Calls `work` on one of several machines, once per tick, and returns whether this one did. The
   * first caller holds the lock during `work`, and the lock stays closed for nine tenths of `every`,
   * also if `work` fails. All others return `false` at once. A freeze throws `LockHeld`.
   * `OARLOCK_AS` has no effect.
   */
  once(name: string, every: number, work: (lock: Lock) => unknown): Promise<boolean>;
  once(
    name: string,
    every: number,
    options: OnceOptions,
    work: (lock: Lock) => unknown,
  ): Promise<boolean>;

  /** Returns the holder with this name, by default `OARLOCK_AS`. Sends nothing yet. */
  holder(name?: string): NamedHolder;

  /** Returns who holds a lock and who waits. `stale` takes the answer of any node. */
  inspect(name: string, options?: { stale?: boolean }): Promise<LockState>;

  /** Yields the locks whose names begin with `prefix`. */
  list(prefix?: string): AsyncGenerator<LockState, void, undefined>;

  /**
   * Takes a lock from the holder with this token, or from all, and returns their tokens. The lock
   * then stays closed for `lockDelay`, or for what remained of the lease.
   */
  forceRelease(
    name: string,
    options: { reason: string; token?: number; all?: boolean; lockDelay?: number },
  ): Promise<number[]>;

  /** Returns what a node knows of the cluster, from one that serves if there is any. */
  status(): Promise<ClusterState>;
}

/**
 * A holder whose locks outlive this process. Each client with this name and the same access token
 * or certificate is this holder. Its locks end when it releases them, or when no client has used
 * the name for its TTL.
 */
export interface NamedHolder {
  readonly name: string;
  /**
   * Takes a lock for the holder. Nothing renews it in the background. A repeat returns the same
   * token, and its options replace the earlier ones.
   */
  acquire(lock: string, options: HolderLockOptions): Promise<Grant>;
  /**
   * Renews all locks of the holder, and returns what it has. `ttl` replaces its TTL. Throws
   * `NotHeld` if the holder has ended, or does not hold `lock`.
   */
  renew(options?: { lock?: string | undefined; ttl?: number | undefined }): Promise<HolderState>;
  /**
   * Releases one lock of the holder, or all, leaves their queues, and returns their names. May be
   * repeated. Programs that still work under these locks lose them.
   */
  release(lock?: string): Promise<string[]>;
}

/** A lock that a named holder holds. */
export interface Grant {
  lock: string;
  token: number;
  /** What is frozen, if the holder holds a freeze instead of a lock. */
  freeze?: string;
}

/** What a named holder has, as the HTTP API writes it. The times are `null` if it has no TTL. */
export interface HolderState {
  ttl_ms: number | null;
  remaining_ms: number | null;
  leases: Grant[];
  waiting: { lock: string; position: number }[];
}

/** A lock that is held, or several that were taken together. */
export interface Lock {
  /** Fires when the lock is lost, with the `LockLost` as its reason. A release does not fire it. */
  readonly signal: AbortSignal;
  /** The fencing token. Send it along with each write, and let the resource refuse smaller ones. */
  readonly token: number;
  /** The fencing token of each lock, by name. */
  readonly tokens: Readonly<Record<string, number>>;
  /** The right to renew and release the lock: a secret. */
  readonly leaseId: string;
  /** Whether the lock was lost. */
  readonly lost: boolean;
  /** Who waited for the lock when it was last renewed, so that a program can give way. */
  readonly wanted: Wanted | null;
  /** Returns for how many seconds the lock may still be trusted, without another renewal. */
  remaining(): number;
  /**
   * Throws `LockLost` if the lock was lost. Call it before each step that must not happen twice.
   */
  raiseIfLost(): void;
  /**
   * Gives the lock back, or throws `LockLost` if it was lost before. A second call does nothing.
   */
  release(): Promise<void>;
  /** Releases the lock at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** Any error of this package about a cluster or a lock. */
export class OarlockError extends Error {}
/** A setting or variable cannot be used, or would give the access token away. */
export class SettingsError extends OarlockError {}
/** No node could answer in time. Nothing was done. */
export class Unreachable extends OarlockError {}
/** The answer was lost: the request may have taken effect, or not. */
export class UnknownOutcome extends OarlockError {}
/** The lock was held and is not held any more, though it was not released. */
export class LockLost extends OarlockError {}

/** The cluster said no, and nothing changed. */
export class Refused extends OarlockError {
  constructor(message: string, problem?: Problem);
  /** The answer of the cluster. */
  readonly problem: Problem;
  /** The stable code of the problem, such as `forbidden`. */
  readonly type: string;
  /** Who holds the lock, as far as the cluster says: an owner, or the name of a holder. */
  readonly owners: string[];
}
/** Another client holds the lock or waits for it first, or a freeze keeps new clients out. */
export class LockHeld extends Refused {}
/** A named holder does not hold the lock that it should hold, or does not exist any more. */
export class NotHeld extends Refused {}
/** The lock was not free within `wait`. The place in the queue is given up. */
export class WaitTimeout extends LockHeld {}

/** The fields of a refusal, as the HTTP API writes them. */
export interface Problem {
  type?: string;
  title?: string;
  status?: number;
  detail?: string;
  outcome?: "not_done" | "unknown";
  lock?: string | null;
  holders?: Holder[] | null;
  /** What keeps new clients out, if the type is `frozen`. */
  freezes?: Freeze[];
  [field: string]: unknown;
}

/** A holder of a lock, as others see it. `metadata["oarlock.as"]` is its name, if it has one. */
export interface Holder {
  owner: string;
  mode: string;
  token: number;
  since: string;
  held_ms: number;
  remaining_ms: number | null;
  metadata: Record<string, string>;
}

/** A waiter in the queue of a lock. */
export interface Waiter {
  owner: string;
  mode: string;
  position: number;
  waiting_ms: number;
  metadata: Record<string, string>;
}

/** Who waits for a lock that this program holds. */
export interface Wanted {
  /** How many requests wait. */
  waiting: number;
  /** The first of them. */
  first: Waiter;
  /** The newest build among them, if any has a build. */
  newestBuild: number | null;
}

/** A freeze, which keeps new clients out of the locks that it covers. */
export interface Freeze {
  /** A lock, or with a slash at its end everything below it. */
  name: string;
  owner: string;
  reason?: string;
  token: number;
  since: string;
  /** `null` if it lasts until it is lifted. */
  ends_in_ms: number | null;
  /** What stays open. */
  except: string[];
  metadata: Record<string, string>;
}

/** The state of a lock, as the HTTP API writes it. */
export interface LockState {
  lock: string;
  held: boolean;
  holders: Holder[];
  holder_count: number;
  waiters: Waiter[];
  queue_length: number;
  last_token: number | null;
  token_ceiling: number;
  /** The freezes that cover the lock. `list` leaves them out, and `newest_build`. */
  freezes?: Freeze[];
  /** The newest build that was granted the lock lately. */
  newest_build?: number;
}

/** A node of the cluster. */
export interface Member {
  id: number;
  api_address: string;
  peer_address: string;
  voter: boolean;
}

/** What a node knows of its cluster. `ready` and a `leader_id` mean that it serves. */
export interface ClusterState {
  cluster_id: string | null;
  node_id: number;
  leader_id: number | null;
  term: number;
  members: Member[];
  ready: boolean;
}

/**
 * The newest token of each lock that a service has seen. Take the names from the program, not from
 * requests.
 */
export interface Fences {
  /** Returns the newest token of a lock, if one was ever shown. */
  newest(lock: string): number | undefined;
  /**
   * Accepts the newest token of a lock and greater ones, which it remembers, and throws
   * `TokenRefused` for others.
   */
  check(lock: string, token: string | number | undefined): Promise<number>;
}

export const Fences: {
  /** Keeps the tokens in memory. A restart of the service forgets them. */
  inMemory(): Fences;
  /** Keeps the tokens in a file, which belongs to one process. */
  inFile(path: string): Promise<Fences>;
};

/** Why a request may not act under a lock. */
export class TokenRefused extends OarlockError {
  constructor(
    lock: string,
    flaw: "missing" | "malformed" | "stale" | "not-remembered",
    newest: number | undefined,
    detail?: string,
  );
  readonly lock: string;
  readonly flaw: "missing" | "malformed" | "stale" | "not-remembered";
  /** The newest token of the lock that is known here. */
  readonly newest: number | undefined;
}

/** What a guarded handler needs to see of a request. */
export interface FencedRequest {
  headers: Readonly<Record<string, string | string[] | undefined>>;
}

/** What a guarded handler needs of a response. */
export interface FencedResponse {
  writeHead(status: number, headers: Record<string, string>): unknown;
  end(body: string): unknown;
}

/**
 * Returns a handler for `node:http`, Express and others of their form that passes on requests whose
 * header `Oarlock-Token` has the newest token of the lock, and answers all others.
 */
export function fenced<
  Q extends FencedRequest = any,
  S extends FencedResponse = any,
  R extends unknown[] = any[],
>(
  lock: string,
  fences: Fences,
  handler: (request: Q, response: S, ...rest: R) => unknown,
): (request: Q, response: S, ...rest: R) => Promise<void>;
