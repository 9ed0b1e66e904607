// The lock list: one row per lock, with its state, holder, reason, waiters and timeline.
//
// The node counts, searches and sorts the locks. Free locks that it no longer stores are
// reconstructed from the history.

import { lockLink, shown } from './address.js';
import { axis, drawTrack, scaled } from './bars.js';
import { call, clusterNow, inMs, withAbsoluteTimes } from './node.js';
import { keeperOf, linked, marksOf, reasonOf, sharing, who, whoAndJob, whyClosed } from './people.js';
import { between, byId, fill, fillOrHide, make } from './show.js';
import { stops } from './spans.js';
import { timelineOf } from './timeline.js';
import { counted, moment, number, span } from './words.js';

const PAGE = 50;
// The largest `skip` that the node accepts.
const SKIP_MAX = 100_000;
// Initial number of rows for free locks from the history.
const FREE_ROWS = 10;
// A lease with a TTL of at least this is shown as a reservation. Applications renew far more often,
// so such a holder intends to keep the lock until it expires.
const RESERVED_MS = 30 * 60_000;
// A holder is highlighted as late only if the lock has more holds than this to compare with.
const USUAL_HOLDS = 3;

let skip = 0;
let freeRowCount = FREE_ROWS;
/** The table rows by lock name. */
let rows = new Map();

export function toFirstPage() {
  [skip, freeRowCount] = [0, FREE_ROWS];
}

/**
 * Moves to the next (`step` 1) or previous (-1) page. The current `page` may have fewer than `PAGE`
 * locks if they carry long strings.
 */
export function changePage(step, page) {
  skip = Math.min(Math.max(page.skip + (step > 0 ? page.locks.length : -PAGE), 0), SKIP_MAX);
}

export function showMoreFreeLocks() {
  freeRowCount += 2 * FREE_ROWS;
}

export async function readOverview(signal) {
  const { prefix, find } = shown();
  const page = await call('GET', `/v1/overview?${new URLSearchParams({ prefix, find, skip, limit: PAGE })}`, signal);
  if (!page.locks.length && skip > 0) {
    // The list has shrunk and this page is empty. Go back to one that has locks.
    skip = Math.max(Math.min(page.found, skip) - PAGE, 0);
    return readOverview(signal);
  }
  page.locks.forEach(withAbsoluteTimes);
  if (page.longest) page.longest.from = inMs(-page.longest.waiting_ms);
  return { ...page, skip, prefix, find };
}

/** Focuses the row of a lock, or the search field if the lock has no row. */
export function focusRow(name) {
  (rows.get(name)?.querySelector('a') ?? byId('find')).focus();
}

const isLast = (page) => page.skip + page.locks.length >= page.found;

/**
 * Returns the locks that are in the history but no longer listed by the node, most recently used
 * first. They are appended to the last page.
 */
function freeLocksOf(page, past, lanes) {
  const isWhole = page.skip === 0 && !page.find;
  if (!past || !isLast(page) || !(isWhole || past.hasAllHeld)) return [];
  const listed = new Set(page.locks.map((lock) => lock.lock));
  const words = page.find.toLowerCase().split(/\s+/);
  const hasWords = ({ name, last: { grant } }) => {
    const texts = [name, grant.owner, ...Object.values(grant.metadata)].join('\n').toLowerCase();
    return words.every((word) => texts.includes(word));
  };
  const isFree = (lane) => isWhole || !lane.holds.some((hold) => hold.isNow);
  const unlisted = [...lanes.values()].filter(({ name, last }) => last && name.startsWith(page.prefix) && !listed.has(name));
  const found = unlisted.filter((lane) => isFree(lane) && hasWords(lane));
  found.sort((a, b) => b.last.until - a.last.until || (a.name < b.name ? -1 : 1));
  return found.map(({ name }) => ({ lock: name, holders: [], holder_count: 0, waiters: [], queue_length: 0, reopens: null }));
}

/** Renders a page of locks, or clears the list for `null`. Returns the number of rows. */
export function showList(page, past, freezes) {
  const timeline = timelineOf(past, page?.locks ?? [], freezes);
  const freeLocks = page ? freeLocksOf(page, past, timeline.lanes) : [];
  const locks = [...(page?.locks ?? []), ...freeLocks.slice(0, freeRowCount)];
  byId('list').hidden = !locks.length;
  const range = scaled(timeline.range, byId('axis').clientWidth);
  byId('axis').replaceChildren(...(locks.length ? axis(range) : []));
  rows = new Map(locks.map((lock) => {
    const row = rows.get(lock.lock) ?? newRow();
    const lane = timeline.lanes.get(lock.lock);
    row.shows = { lock, lane, freezes: freezes.filter((freeze) => stops(freeze, lock.lock)) };
    drawTrack(row.lastChild, lane, timeline.frozenOf(lock.lock), range);
    return [lock.lock, row];
  }));
  writeRows();
  arrange([...rows.values()]);
  showFoot(page, freeLocks.length, range);
  return locks.length;
}

function newRow() {
  const name = Object.assign(make('th', 'lock'), { scope: 'row' });
  return make('tr', '', make('td', 'state'), name, ...['what', 'queue', 'age', 'line'].map((column) => make('td', column)));
}

/** Reorders the rows without losing the keyboard focus. */
function arrange(wanted) {
  const body = byId('rows');
  if (wanted.length === body.children.length && wanted.every((row, at) => row === body.children[at])) return;
  const focused = document.activeElement;
  body.replaceChildren(...wanted);
  if (body.contains(focused)) focused.focus({ preventScroll: true });
}

function showFoot(page, freeLockCount, range) {
  const unshown = freeLockCount - freeRowCount;
  const isPaged = Boolean(page) && (page.skip > 0 || !isLast(page));
  const all = page && `${counted(page.found + (isPaged ? 0 : freeLockCount), 'lock')}${page.find ? ' found' : ''}`;
  fill(byId('count'), isPaged && `${number(page.skip + 1)} to ${number(page.skip + page.locks.length)} of `, all);
  byId('pages').hidden = !isPaged;
  byId('back').disabled = !isPaged || page.skip === 0;
  byId('more').disabled = !isPaged || isLast(page) || page.skip >= SKIP_MAX;
  fillOrHide(byId('more-past'), unshown > 0 && `Show more of ${counted(unshown, 'free lock')}`);
  fillOrHide(byId('past-note'), range.completeFrom > range.from && `The history begins ${moment(range.completeFrom, range.until)}.`);
}

/** Updates the text of all rows. Also called between fetches, so that durations keep advancing. */
export function writeRows() {
  const now = clusterNow();
  const { lock: chosen } = shown();
  for (const [name, row] of rows) {
    const { lock, lane, freezes } = row.shows;
    row.classList.toggle('chosen', name === chosen);
    row.classList.toggle('idle', !lock.holder_count && lock.reopens === null && !freezes.length);
    const texts = [what(lock, lane, freezes, now), queue(lock, lane, now), age(lock, lane, now)];
    [pills(lock, freezes), lockLink(name), ...texts.map(lines)].forEach((parts, at) => fill(row.cells[at], parts));
  }
}

/** Builds the primary line and the muted secondary line of a cell. */
const lines = ([first, second]) => [make('div', 'first', first), make('div', 'second', second)];

function pills(lock, freezes) {
  const state = lock.reopens !== null ? 'closed' : keeperOf(lock) ? 'kept' : lock.holder_count ? 'held' : 'free';
  const waiting = lock.queue_length > 0 && make('span', 'pill waits', `${number(lock.queue_length)} waiting`);
  // Omit the state where it would mislead or not fit: a frozen lock is not free, and the row of a
  // held lock shows its holder anyway.
  const hidesState = freezes.length > 0 && (waiting || state === 'free');
  return between(' ', [freezes.length > 0 && make('span', 'pill frozen', 'frozen'), !hidesState && make('span', `pill ${state}`, state), waiting]);
}

function what(lock, { last }, [freeze], now) {
  const [holder] = lock.holders;
  if (holder) {
    const others = lock.holder_count > 1 && ` and ${number(lock.holder_count - 1)} more`;
    const isReserved = holder.remaining_ms + holder.renewed_ms_ago >= RESERVED_MS;
    const end = holder.end === Infinity ? 'no end' : isReserved && `until ${moment(holder.end, now)}`;
    const first = between(' · ', [sharing(lock), reasonOf(holder)]);
    const client = [whoAndJob(holder), others];
    const notes = [!others && end, ...marksOf(holder)];
    return first.length ? [first, between(' · ', [client, ...notes])] : [client, between(' · ', notes)];
  }
  if (lock.reopens !== null) return [whyClosed(last?.grant), `opens in ${span(lock.reopens - now)}`];
  if (freeze) return [freeze.reason ? linked(freeze.reason) : 'No reason given', ['frozen by ', who(freeze)]];
  if (lock.queue_length) return ['Kept for the first in its queue', 'which waits for another lock too'];
  if (!last) return ['Not used lately'];
  const reason = reasonOf(last.grant);
  const ended = `ended ${moment(last.until, now)}`;
  return reason ? [['Last: ', reason], [whoAndJob(last.grant), ` · ${ended}`]] : [['Last held by ', whoAndJob(last.grant)], ended];
}

function queue({ waiters, queue_length: length }, { longest }, now) {
  const [next, after] = waiters;
  if (!next) return [null, longest && `earlier: up to ${span(longest.ms)}`];
  const others = length > 2 ? ` · ${number(length - 1)} behind` : after && [' · then ', who(after)];
  return [who(next), [make('b', '', `for ${span(now - next.from)}`), others]];
}

function age({ holders: [holder] }, { usualMs, holds }, now) {
  const usual = usualMs !== null && `usual ${span(usualMs)}`;
  if (!holder) return [null, usual];
  const heldMs = now - holder.from;
  const isLate = usual && holds.length > USUAL_HOLDS && heldMs > Math.max(2 * usualMs, 60_000) && holder.remaining_ms + holder.renewed_ms_ago < RESERVED_MS;
  return [make('span', isLate ? 'late' : '', span(heldMs)), usual];
}
