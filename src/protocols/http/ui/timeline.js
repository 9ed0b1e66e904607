// The data behind the timelines: past holds, waits and freezes.
//
// Finished grants and waits are fetched once and then incrementally. Current waiters and active freezes are
// passed in by the caller.

import { call, clusterNow } from './api.js';
import { byId } from './dom.js';
import { gathered, rangeFor, spanOf, blocks, summarize, within } from './intervals.js';

// Above this many finished grants, the cache is discarded and fetched again.
const GRANTS_MAX = 20_000;
// Waits have no cursor, and are fetched again from this long before the latest one, because the next
// leader's clock may be behind.
const CLOCK_SKEW_MS = 60_000;

/**
 * Extends an earlier result with the grants that have finished since. `query` selects the locks; if
 * it has changed, the earlier result is discarded.
 */
export async function readHistory(query, signal, earlier) {
  const isIncremental = earlier?.query === query && earlier.ended.size + earlier.waits.length <= GRANTS_MAX;
  const past = isIncremental ? { ...earlier } : { query, ended: new Map(), thawed: new Map(), waits: [], next: 0, completeFrom: null };
  const since = past.waits.length ? Math.max(Date.parse(past.waits[0].until) - CLOCK_SKEW_MS, 0) : 0;
  const found = await call('GET', `/v1/history?${query}&after=${past.next}${since ? `&since_ms=${since}` : ''}&consistency=stale`, signal);
  // The node extends the entry of a client that has waited again, which replaces the cached one.
  const fresh = found.waits ?? [];
  const isContinued = (old) => fresh.some((it) => it.requests > 1 && it.lock === old.lock && it.owner === old.owner && it.since < old.until);
  past.waits = [...fresh, ...past.waits.filter((old) => Date.parse(old.until) < since && !isContinued(old))];
  for (const grant of found.grants) if (grant.how) past.ended.set(grant.token, spanOf(grant));
  for (const freeze of found.freezes) past.thawed.set(freeze.token, spanOf({ ...freeze, except: found.except?.[freeze.token] }));
  // A grant may have finished during the node's scan, and then appears in both lists.
  past.held = found.grants.filter((grant) => !grant.how && !past.ended.has(grant.token));
  // If more grants have finished than one response can hold, there is a gap, and the history is
  // complete only from this response on.
  if (found.complete_from && (past.completeFrom === null || found.more)) past.completeFrom = Date.parse(found.complete_from);
  past.next = found.next;
  return past;
}

/** Returns the time range to draw, and a lane for each lock in `locks`. */
export function timelineOf(past, locks, freezes) {
  const now = clusterNow();
  const holds = past ? [...past.ended.values(), ...past.held.map((grant) => spanOf(grant, now))] : [];
  // The history can have thousands of other locks, which would slow down every redraw.
  const names = new Set(locks.map((lock) => lock.lock));
  const all = gathered(holds.filter((hold) => names.has(hold.name)), locks, now, past?.waits.filter((wait) => names.has(wait.lock)));
  const earliest = all.flatMap((lock) => [...lock.holds, ...lock.waits]).reduce((least, it) => Math.min(least, it.from), now);
  const from = now - rangeFor(earliest, now, Number(byId('range').value) * 3_600_000);
  const inForce = freezes.map((grant) => ({ name: grant.name, from: Date.parse(grant.since), until: now, isNow: true, grant }));
  const frozen = within([...(past?.thawed.values() ?? []), ...inForce], from, now);
  const range = { from, until: now, completeFrom: past?.completeFrom ?? null };
  return {
    range,
    lanes: new Map(all.map((lock) => [lock.name, summarize(lock, range)])),
    frozenOf: (lock) => frozen.filter(({ name, grant }) => blocks({ ...grant, name }, lock)),
  };
}
