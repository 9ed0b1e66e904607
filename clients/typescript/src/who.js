// Who asks for a lock: the owner that others see, and the name of a holder.
//
// Clients with the same holder name and the same access token or certificate are one holder. They
// share its locks and do not exclude each other.

import { hostname } from "node:os";

/**
 * @typedef {object} Who
 * @property {string | undefined} [owner]
 * @property {string | undefined} [as] The name of a holder.
 * @property {boolean} [held] Whether the request fails unless the holder has the locks already.
 * @property {boolean} [isKept] Whether the lease belongs to the holder and outlives this process.
 * @property {boolean} [isInherited] Whether the name comes from `OARLOCK_AS`, and not the program.
 * @property {boolean} [hasFixedToken] Whether the client has an access token that no file can
 *   replace. Nodes put its name before the `@` of the default owner, and all repeats of a request
 *   need the same owner.
 */

/** The key of the metadata under which nodes keep the name of a holder. */
const NAME_KEY = "oarlock.as";

/**
 * Returns the fields that the API has for who asks, with the metadata.
 * @param {Who} who
 * @param {Record<string, string>} metadata
 */
export function whoFields({ owner, as, held, isKept, hasFixedToken }, metadata) {
  const user = process.env.USER || process.env.USERNAME || "oarlock";
  if (as === undefined) {
    return {
      owner: owner ?? `${hasFixedToken ? "" : user}@${hostname()}:${process.pid}`,
      metadata,
    };
  }
  return {
    as,
    owner,
    inside: isKept ? undefined : true,
    held: held || undefined,
    metadata: { host: `${user}@${hostname()}`, ...metadata },
  };
}

/**
 * Returns a holder of a lock for people: `owner`, `name`, or `name (owner)` if they differ.
 * @param {import("./index.js").Holder} holder
 */
export function shownHolder({ owner, metadata }) {
  const name = metadata?.[NAME_KEY] ?? owner;
  return name === owner ? String(owner) : `${name} (${owner})`;
}
