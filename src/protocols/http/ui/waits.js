// The waits that ended without a grant: who gave up, after how long, and what was in the way.

import { because, clientLabel, clientText, purposeOf, reasonOf } from './clients.js';
import { between, byId, fill, make, named } from './dom.js';
import { counted, dateTime, duration, number } from './format.js';
import { lockLink } from './navigation.js';

// A list shows this many of the longest waits, and counts the others.
const WAITS_MAX = 10;

const ENDS = { 'wait-timeout': 'timed out', released: 'cancelled', abandoned: 'disconnected', forced: 'removed' };

/** Describes how a wait ended. */
export const endOf = ({ how, requests, reason }) => [ENDS[how] ?? how.replaceAll('-', ' '), requests > 1 && ` (${number(requests)} requests)`, because(reason)];

function describeBlocker(blocker) {
  const { kind, frozen, owner, metadata, others } = blocker;
  const client = owner === undefined ? 'an earlier holder' : clientLabel(blocker);
  const reason = because(purposeOf(blocker) || metadata['oarlock.override']);
  if (kind === 'freeze') return ['the freeze of ', named(frozen), ' by ', client, reason];
  if (kind === 'lock-delay') return ['the lock-delay after ', client];
  if (kind === 'min-hold') return ['the minimum hold time of ', client];
  if (kind === 'waiter') return ['the earlier waiter ', client, reason];
  return [client, others > 0 && ` and ${number(others)} more`, metadata['oarlock.kept'] && ', kept after a failure', reason];
}

/** Renders one paragraph for each thing that was in the way of a wait. */
export function blockersOf({ lock, blocked_by: blockers, multi_lock: isMultiLock }) {
  if (!blockers.length) return isMultiLock && make('p', '', 'Blocked at another lock of its request');
  return blockers.map((it) => make('p', '', 'Blocked ', it.lock !== lock && ['at ', lockLink(it.lock), ' '], it.started_later && 'at the end ', 'by ', describeBlocker(it)));
}

/** Returns the number of requests that these waits stand for. */
const requestsOf = (waits) => waits.reduce((sum, wait) => sum + wait.requests + wait.omitted, 0);

const longestFirst = (waits) => [...waits].sort((a, b) => b.waited_ms - a.waited_ms);

/** Renders the list items for some waits, the latest first. */
export function waitItems(waits, now, showsLocks) {
  const listed = longestFirst(waits).slice(0, WAITS_MAX).sort((a, b) => b.until.localeCompare(a.until));
  const others = requestsOf(waits) - listed.reduce((sum, wait) => sum + wait.requests, 0);
  const items = listed.map((wait) => make('li', '',
    make('p', '', make('b', '', clientLabel(wait)), ` waited ${duration(wait.waited_ms)}`, showsLocks && [' for ', lockLink(wait.lock)]),
    blockersOf(wait),
    make('p', 'soft', between(' · ', [dateTime(Date.parse(wait.since), now), endOf(wait), reasonOf(wait)]))));
  return [items, others > 0 && make('li', 'soft', `and ${counted(others, 'shorter or older request')}`)].flat().filter(Boolean);
}

/** Shows who gave up under the selected prefix, within the maximum time range of the timelines. */
export function showWaits(allWaits, now) {
  const rangeMs = Number(byId('range').value) * 3_600_000;
  const waits = allWaits.filter((wait) => Date.parse(wait.until) > now - rangeMs);
  const [longest] = longestFirst(waits);
  const box = byId('gave-up');
  box.hidden = !longest;
  fill(box.querySelector('summary'), longest && [
    make('b', '', `${counted(requestsOf(waits), 'request')} gave up`), ` in the last ${duration(rangeMs)} · longest: `,
    named(clientText(longest)), ` after ${duration(longest.waited_ms)}`,
  ]);
  fill(box.querySelector('ul'), longest && waitItems(waits, now, true));
}
