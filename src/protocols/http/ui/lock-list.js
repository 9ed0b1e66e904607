// The lock list: one row per lock, with its state, holder, reason, expiry, queue, last run and timeline.
//
// The node counts, filters and sorts the locks, including the free ones that only its history knows.

import { call, clusterNow, inMs, withAbsoluteTimes } from './api.js';
import { clientLabel, endReasonOf, flagsOf, jobOf, linked, reasonOf, sharing } from './clients.js';
import { between, byId, fill, fillOrHide, link, make } from './dom.js';
import { escapeLine } from './escape.js';
import { counted, dateTime, deadline, duration, number } from './format.js';
import { blocks } from './intervals.js';
import { badges, delayOf } from './lock-state.js';
import { address, shown } from './navigation.js';
import { FILTERS } from './summary.js';
import { axis, drawTrack, scaled } from './timeline-bars.js';
import { timelineOf } from './timeline.js';

const PAGE = 50;
// The largest `skip` that the node accepts.
const SKIP_MAX = 100_000;
// A lease with a TTL of at least this is a reservation, and is never highlighted as late.
// Applications renew far more often, so such a holder intends to keep the lock until it expires.
const RESERVED_MS = 30 * 60_000;
// A lock has a usual hold time only if it has more holds than this.
const USUAL_HOLDS = 3;
// A lease that expires sooner than this is not counted down between fetches. It is probably being
// renewed, and would otherwise seem to expire.
const SHORT_TTL_MS = 60_000;
const COLUMNS = ['state', 'holder', 'reason', 'age', 'expiry', 'queue', 'run', 'line'];
/** The sortable columns by their class, with the value of `sort` that the first click selects. */
const SORTS = { lock: 'name', age: '-age', queue: '-queue', run: '-last-run' };

let skip = 0;
/** The table rows by lock name. */
let rows = new Map();

export function toFirstPage() {
  skip = 0;
}

/**
 * Moves to the next (`step` 1) or previous (-1) page. The current `page` may have fewer than `PAGE`
 * locks if they carry long strings.
 */
export function changePage(step, page) {
  skip = Math.min(Math.max(page.skip + (step > 0 ? page.locks.length : -PAGE), 0), SKIP_MAX);
}

const reversed = (sort) => (sort.startsWith('-') ? sort.slice(1) : `-${sort}`);

/** Returns the selected order, or the empty string for the default. The usage view has other orders. */
function selectedSort() {
  const { sort } = shown();
  return Object.values(SORTS).some((first) => [first, reversed(first)].includes(sort)) ? sort : '';
}

export async function readOverview(signal) {
  const { prefix, find } = shown();
  const state = FILTERS.has(shown().state) ? shown().state : '';
  const sort = selectedSort();
  const query = new URLSearchParams({ prefix, find, skip, limit: PAGE, runs: true, ...(state && { state }), ...(sort && { sort }) });
  const page = await call('GET', `/v1/overview?${query}&consistency=stale`, signal);
  if (!page.locks.length && skip > 0) {
    // The list has shrunk and this page is empty. Go back to one that has locks.
    skip = Math.max(Math.min(page.found, skip) - PAGE, 0);
    return readOverview(signal);
  }
  page.locks.forEach(withAbsoluteTimes);
  if (page.longest) page.longest.from = inMs(-page.longest.waiting_ms);
  return { ...page, skip, prefix, find, state };
}

/** Focuses the row of a lock, or the search field if the lock has no row. */
export function focusRow(name) {
  (rows.get(name)?.querySelector('a') ?? byId('find')).focus();
}

const isLast = (page) => page.skip + page.locks.length >= page.found;

/** Renders a page of locks, or clears the list for `null`. Returns the number of rows. */
export function showList(page, past, freezes) {
  const locks = page?.locks ?? [];
  const timeline = timelineOf(past, locks, freezes);
  byId('list').hidden = !locks.length;
  const range = scaled(timeline.range, byId('axis').clientWidth);
  byId('axis').replaceChildren(...(locks.length ? axis(range) : []));
  rows = new Map(locks.map((lock) => {
    const row = rows.get(lock.lock) ?? newRow();
    const lane = timeline.lanes.get(lock.lock);
    row.shows = { lock, lane, freezes: freezes.filter((freeze) => blocks(freeze, lock.lock)) };
    drawTrack(row.lastChild, lane, timeline.frozenOf(lock.lock), range);
    return [lock.lock, row];
  }));
  writeRows();
  arrange([...rows.values()]);
  showSortLinks();
  showFoot(page, range);
  return locks.length;
}

/** Updates the column headers. Clicks select the first order, its reverse, and then the default. */
function showSortLinks() {
  const sort = selectedSort();
  for (const [column, first] of Object.entries(SORTS)) {
    const header = document.querySelector(`#times thead .${column}`);
    const next = { [first]: reversed(first), [reversed(first)]: '' }[sort] ?? first;
    header.firstElementChild.href = address({ sort: next });
    if (next === first) header.removeAttribute('aria-sort');
    else header.setAttribute('aria-sort', sort.startsWith('-') ? 'descending' : 'ascending');
  }
}

function newRow() {
  const name = Object.assign(make('th', 'lock'), { scope: 'row' });
  return make('tr', '', name, COLUMNS.map((column) => make('td', column)));
}

/** Reorders the rows without losing the keyboard focus. */
function arrange(wanted) {
  const body = byId('rows');
  if (wanted.length === body.children.length && wanted.every((row, at) => row === body.children[at])) return;
  const focused = document.activeElement;
  body.replaceChildren(...wanted);
  if (body.contains(focused)) focused.focus({ preventScroll: true });
}

function showFoot(page, range) {
  const isPaged = Boolean(page) && (page.skip > 0 || !isLast(page));
  const all = page && `${counted(page.found, 'lock')}${page.find || page.state ? ' found' : ''}`;
  fill(byId('count'), isPaged && `${number(page.skip + 1)} to ${number(page.skip + page.locks.length)} of `, all);
  byId('pages').hidden = !isPaged;
  byId('back').disabled = !isPaged || page.skip === 0;
  byId('more').disabled = !isPaged || isLast(page) || page.skip >= SKIP_MAX;
  fillOrHide(byId('past-note'), range.completeFrom > range.from && `History is complete from ${dateTime(range.completeFrom, range.until)}.`);
}

/** Updates the text of all rows. Also called between fetches, so that durations keep advancing. */
export function writeRows() {
  const now = clusterNow();
  const { lock: chosen } = shown();
  for (const [name, row] of rows) {
    const { lock, lane, freezes } = row.shows;
    const delay = delayOf(lock, lock.last_run?.grant);
    row.classList.toggle('chosen', name === chosen);
    row.classList.toggle('idle', !lock.holder_count);
    const texts = [
      holderCell(lock),
      reasonCell(lock, delay, freezes),
      ageCell(lock, lane, now),
      expiryCell(lock, freezes, now),
      queueCell(lock, now),
      runCell(lock, now),
    ];
    [nameLink(name), badges(lock, delay, freezes.length > 0), ...texts.map(lines)].forEach((parts, at) => fill(row.cells[at], parts));
  }
}

/**
 * Links to a lock by its full name. Names often differ only at their end, so a long one wraps
 * instead of being truncated, and its last segment is emphasized.
 */
function nameLink(name) {
  const last = name.lastIndexOf('/', name.length - 2) + 1;
  const element = link(address({ lock: name }), 'name', name.slice(0, last), make('b', '', name.slice(last)));
  element.setAttribute('aria-label', escapeLine(name));
  return element;
}

/** Builds the primary and the muted secondary line of a cell. A tooltip shows truncated text. */
const lines = ([first, second]) => [make('div', 'first', first), make('div', 'second', second)].map((line) => Object.assign(line, { title: line.textContent }));

function holderCell(lock) {
  const [holder] = lock.holders;
  if (!holder) return lock.last_run ? [['last: ', clientLabel(lock.last_run.grant)]] : [];
  const others = lock.holder_count > 1 && `+${number(lock.holder_count - 1)} more`;
  return [clientLabel(holder), between(' · ', [others, sharing(lock), jobOf(holder)])];
}

/** Shows why the lock is held or, if it has no holder, why it cannot be acquired. */
function reasonCell(lock, delay, [freeze]) {
  const [holder] = lock.holders;
  if (holder) return [reasonOf(holder), between(' · ', flagsOf(holder))].filter(Boolean);
  if (delay) return [delay.cause];
  if (freeze) return [freeze.reason && linked(freeze.reason), ['frozen by ', clientLabel(freeze)]];
  if (lock.queue_length) return ['Reserved for the next waiter', 'which also needs another lock'];
  const grant = lock.last_run?.grant;
  // The cause of a failure comes first, because a phone shows only one line.
  return grant ? [endReasonOf(grant) && linked(grant.reason), reasonOf(grant)].filter(Boolean) : [];
}

function ageCell({ holders: [holder] }, { usualMs, holds }, now) {
  const usual = usualMs !== null && holds.length > USUAL_HOLDS && `usually ${duration(usualMs)}`;
  if (!holder) return [null, usual];
  const heldMs = now - holder.from;
  const isLate = usual && heldMs > Math.max(2 * usualMs, 60_000) && holder.remaining_ms + holder.renewed_ms_ago < RESERVED_MS;
  return [make('span', isLate ? 'late' : '', duration(heldMs)), usual];
}

/** Shows the end of what `reasonCell` describes: the lease, the delay or the freezes. */
function expiryCell({ holders: [holder], delayEnd }, freezes, now) {
  const end = holder?.end ?? delayEnd ?? Math.max(...freezes.map((it) => it.end));
  if (end === -Infinity) return [];
  if (end === Infinity) return [holder ? make('span', 'never', 'never') : 'when lifted'];
  const leftMs = holder?.remaining_ms < SHORT_TTL_MS ? holder.remaining_ms : end - now;
  return [`in ${duration(leftMs)}`, leftMs >= SHORT_TTL_MS && deadline(end, now)];
}

function queueCell({ waiters: [next], queue_length: length }, now) {
  if (!next) return [];
  return [clientLabel(next), [make('b', '', `waiting ${duration(now - next.from)}`), length > 1 && ` · +${number(length - 1)} more`]];
}

function runCell({ last_run: run }, now) {
  if (!run) return [];
  const result = run.result.replace('-', ' ');
  return [run.is_failure ? make('span', 'badge failed', result) : result, dateTime(Date.parse(run.time), now)];
}
