// The data of the time lines: who held which lock, who waited and what was frozen.
//
// Grants that ended are read once, and then those that ended since. The caller knows who waits and what is frozen.

import { call, clusterNow } from './node.js';
import { byId } from './show.js';
import { gathered, rangeFor, spanOf, stops, summed, within } from './spans.js';

// Beyond so many the page begins anew.
const GRANTS_MAX = 20_000;
// A node names so many held grants, by the names of their locks.
const HELD_MAX = 1_000;

/** Adds what ended since to an earlier answer. `query` says of which locks; another one begins anew. */
export async function readPast(query, signal, earlier) {
  const goesOn = earlier?.query === query && earlier.ended.size <= GRANTS_MAX;
  const past = goesOn ? { ...earlier } : { query, ended: new Map(), thawed: new Map(), next: 0, completeFrom: null };
  const found = await call('GET', `/v1/history?${query}&after=${past.next}`, signal);
  for (const grant of found.grants) if (grant.how) past.ended.set(grant.token, spanOf(grant));
  for (const freeze of found.freezes) past.thawed.set(freeze.token, spanOf({ ...freeze, except: found.except?.[freeze.token] }));
  const held = found.grants.filter((grant) => !grant.how);
  // It may have ended while the node looked.
  past.held = held.filter((grant) => !past.ended.has(grant.token));
  past.hasAllHeld = held.length < HELD_MAX;
  // More than one answer can hold ended since the last one: nothing is whole before this one.
  if (found.complete_from && (past.completeFrom === null || found.more)) past.completeFrom = Date.parse(found.complete_from);
  past.next = found.next;
  return past;
}

/** The range of time to draw, and a lane for each lock that is among `locks` or has a past. */
export function pictureOf(past, locks, freezes) {
  const now = clusterNow();
  const holds = past ? [...past.ended.values(), ...past.held.map((grant) => spanOf(grant, now))] : [];
  const all = gathered(holds, locks, now);
  const earliest = all.flatMap((lock) => [...lock.holds, ...lock.waits]).reduce((least, it) => Math.min(least, it.from), now);
  const from = now - rangeFor(earliest, now, Number(byId('range').value) * 3_600_000);
  const inForce = freezes.map((grant) => ({ name: grant.name, from: Date.parse(grant.since), until: now, isNow: true, grant }));
  const frozen = within([...(past?.thawed.values() ?? []), ...inForce], from, now);
  const range = { from, until: now, completeFrom: past?.completeFrom ?? null };
  return {
    range,
    lanes: new Map(all.map((lock) => [lock.name, summed(lock, range)])),
    frozenOf: (lock) => frozen.filter(({ name, grant }) => stops({ name, except: grant.except }, lock)),
  };
}
