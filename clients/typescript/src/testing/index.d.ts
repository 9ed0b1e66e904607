/**
 * Test support for applications that use oarlock: an in-memory fake, and a real one-node cluster.
 * Both have the same controls. Production code should not import this module.
 */

import type { Client, Duration, Fences } from "../index.js";

/** A cluster for one test or test file. */
export interface TestCluster {
  /** Returns a real client of this cluster. It ignores the `OARLOCK_*` variables. */
  client(options?: { timeout?: Duration | undefined }): Client;
  /** Makes another client hold the lock exclusively. Throws `LockHeld` if the lock is not free. */
  hold(name: string, owner?: string): Promise<{ token: number; release(): Promise<void> }>;
  /**
   * Force-releases the lock without a lock-delay. When the promise resolves, the application's
   * `Lock` is lost and its signal is aborted, except during an outage. Throws if nobody holds the
   * lock.
   */
  lose(name: string, reason?: string): Promise<void>;
  /** Returns the owners of each held lock, by lock name. */
  held(): Promise<Record<string, string[]>>;
  /** Stops the cluster. The waits and watches of a fake fail. */
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

/**
 * What happens to the writes of the application during an outage. Reads throw `Unreachable`.
 *
 * - `unreachable`: They are not applied, and throw `Unreachable`.
 * - `lost-requests`: They are not applied, and throw `UnknownOutcome`.
 * - `lost-responses`: They are applied, and throw `UnknownOutcome`.
 */
export type Outage = "unreachable" | "lost-requests" | "lost-responses";

export interface FakeCluster extends TestCluster {
  /**
   * Cuts all clients off from the cluster, and interrupts their waits and watches. Their locks are
   * lost at the local deadlines. The cluster itself keeps running, so leases expire, and the other
   * controls work. A call fails only at the client's `timeout`, so pass a short one to `client`.
   */
  startOutage(outage: Outage): void;
  /** Ends the outage, if there is one. */
  endOutage(): void;
  /** A request listener for `http.createServer`, to make the fake available to other processes. */
  readonly handler: (request: any, response: any) => void;
}

export interface RealCluster extends TestCluster {
  /** The value of `OARLOCK_ENDPOINTS` for code that creates its own client. */
  readonly endpoints: string;
}

/**
 * Creates an in-memory cluster, which needs neither a binary nor a socket.
 *
 * It supports exclusive, shared and multi-lock acquires, permits, waits, expiry, lock-delay, `once`,
 * `inspect`, `list`, force release, watches and elections. Named holders, `status` and all `terms`
 * except `reason` throw `Refused`.
 */
export function fakeCluster(): FakeCluster;

/**
 * Starts `oarlock dev --nodes 1` on free loopback ports. `binary` defaults to `OARLOCK_BIN`, and then
 * to `oarlock` in the `PATH`. The cluster also stops if the test process dies.
 */
export function startCluster(options?: { binary?: string | undefined }): Promise<RealCluster>;

/**
 * Returns fences that need no file. After a restart, they would accept a former holder, so a service
 * must use `Fences.inFile`.
 */
export function inMemoryFences(): Fences;
