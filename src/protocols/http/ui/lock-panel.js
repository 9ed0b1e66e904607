// The detail panel of the selected lock: its holders, its queue, what else blocks it, the command
// that acquires it, who gave up waiting for it, and its value and history.

import { call, clusterNow, pathOf, withAbsoluteTimes } from './api.js';
import { because, clientLabel, clientText, endCauseOf, endReasonOf, flagsOf, hasFailed, isLost, keeperOf, linked, nameOf, otherMetadataOf, purposeOf, reasonOf, sharing } from './clients.js';
import { commandBox, endpointOption } from './command.js';
import { openEndDelayDialog, openForceDialog, openRemoveWaiterDialog } from './dialogs.js';
import { actionButton, between, byId, fill, fillOrHide, keyed, make, named, sentence } from './dom.js';
import { escapeText } from './escape.js';
import { counted, dateTime, deadline, duration, number, quoted, until } from './format.js';
import { openLiftDialog } from './freeze-dialogs.js';
import { scopeOf, withExpiry } from './freezes.js';
import { WAIT_MS, blocks } from './intervals.js';
import { badges, delayOf } from './lock-state.js';
import { shown } from './navigation.js';
import { may } from './permissions.js';
import { axis, drawTrack, scaled } from './timeline-bars.js';
import { timelineOf } from './timeline.js';
import { waitItems } from './waits.js';

const GRANTS = 20;
// A shorter estimate would read as "0 s" for a lock that is not available.
const ESTIMATE_MS_MIN = 1_000;

let wantsOlder = false;

/** Makes the next fetch load one more page of history. */
export function wantOlder() {
  wantsOlder = true;
}

/**
 * Fetches the selected lock. History pages that were loaded earlier are kept unless the latest
 * grants have changed.
 */
export async function readLock(signal, earlier) {
  const { lock: name } = shown();
  if (!name) return null;
  const lock = withAbsoluteTimes(await call('GET', `${pathOf('locks', name)}?consistency=stale`, signal));
  lock.freezes = (lock.freezes ?? []).map(withExpiry);
  lock.waiters.forEach((waiter, at) => Object.assign(waiter, { id: lock.waiter_ids?.[at] }));
  const grantsBefore = (before) => call('GET', `${pathOf('history', name)}?limit=${GRANTS}${before}&consistency=stale`, signal);
  const newest = await grantsBefore('');
  const isSame = earlier && JSON.stringify(earlier.grants.slice(0, GRANTS).map(grantState)) === JSON.stringify(newest.grants.map(grantState));
  [lock.grants, lock.older] = isSame ? [earlier.grants, earlier.older] : [newest.grants, newest.next];
  lock.waits = newest.waits ?? [];
  if (wantsOlder && lock.older) {
    const page = await grantsBefore(`&before=${lock.older}`);
    [lock.grants, lock.older] = [[...lock.grants, ...page.grants], page.next];
  }
  wantsOlder = false;
  return lock;
}

const grantState = ({ token, how, metadata }) => [token, how, metadata];

/** Updates the text of the panel, or clears it if the lock has not been fetched. */
export function writeLock({ value: lock, problem }, past, me) {
  const { lock: name } = shown();
  const now = clusterNow();
  const delay = lock && delayOf(lock, lock.grants[0]);
  const mayForce = may(me, 'force', name);
  byId('lock').hidden = !name;
  fill(byId('lock-title'), name && named(name));
  fill(byId('lock-state'), lock ? badges(lock, delay, lock.freezes.length > 0) : name && problem && problem.kind !== 'unauthenticated' && sentence(problem.message));
  byId('lock-details').hidden = !lock;
  fillOrHide(byId('lock-delay'), delay && delayNotice(lock, delay, mayForce, now));
  fill(byId('holders-title'), lock?.holder_count > 0 && between(' · ', [lock.holder_count > 1 ? `Holders (${number(lock.holder_count)})` : 'Holder', sharing(lock)]));
  fill(byId('waiters-title'), lock && `Queue (${number(lock.queue_length)})`);
  part('holders', lock && [lock.holders.map((it) => holderItem(lock, it, mayForce, now)), omitted(lock.holder_count - lock.holders.length)]);
  part('waiters', lock && [lock.waiters.map((it) => waiterItem(lock, it, mayForce, now)), omitted(lock.queue_length - lock.waiters.length)]);
  part('lock-freezes', lock?.freezes.map((it) => freezeItem(it, me, now)));
  part('lock-waits', lock && waitItems(lock.waits, now, false));
  part('advice', lock && advice(lock, me));
  part('value', lock?.value?.value && new Text(escapeText(lock.value.value)));
  part('history', lock && historyItems(lock, past, now));
  byId('older').hidden = !lock?.older;
}

/** Fills a section of the panel, and hides it together with its heading if it is empty. */
function part(id, children) {
  fill(byId(id), children);
  byId(id).parentElement.hidden = !byId(id).firstChild;
}

/** Draws the timeline of the selected lock. */
export function drawLock(lock, past) {
  const timeline = lock && timelineOf(past, [lock], lock.freezes);
  const lane = timeline?.lanes.get(lock.lock);
  const [line, times, facts] = ['.line', '.axis', '.facts'].map((it) => byId('lock-times').querySelector(it));
  byId('lock-times').hidden = !lane?.holds.length && !lane?.waits.length;
  if (byId('lock-times').hidden) {
    for (const element of [line, times, facts]) element.replaceChildren();
    return;
  }
  const range = scaled(timeline.range, line.clientWidth);
  drawTrack(line, lane, timeline.frozenOf(lock.lock), range);
  times.replaceChildren(...axis(range));
  const { usualMs, longest } = lane;
  const waited = longest && [`Longest wait: ${duration(longest.ms)}, by `, clientLabel(longest.client), ` from ${dateTime(longest.until - longest.ms, range.until)}`];
  fill(facts, [usualMs !== null && `Median hold time: ${duration(usualMs)}`, waited].map((fact) => fact && make('span', '', fact)));
}

/** Lays out a heading line with an optional button at its end. */
const headline = (text, action) => make('div', 'headline', make('p', '', text), action);

function delayNotice(lock, delay, mayForce, now) {
  const [last] = lock.grants;
  const end = mayForce && actionButton('End now…', `End now: the ${delay.name}`, () => openEndDelayDialog(lock, delay));
  return [
    headline([make('b', '', `In ${delay.name} `), until(lock.delayEnd, now)], end),
    make('p', 'soft', delay.explanation),
    last && fieldList([['Last holder', clientLabel(last)], ['Cause', delay.cause]]),
  ];
}

/** Renders pairs of a label and a value, without those that have no value. */
function fieldList(fields) {
  const present = fields.filter(([, value]) => [value].flat(Infinity).some(Boolean));
  return present.length > 0 && make('dl', '', present.map(([label, value]) => [make('dt', '', label), make('dd', '', value)]));
}

const metadataFields = (client) => otherMetadataOf(client).map(([key, text]) => [named(key), linked(text)]);

const omitted = (count) => count > 0 && make('li', 'soft omitted', `and ${number(count)} more`);

const modeOf = ({ mode, permits }) => mode !== 'exclusive' && (mode === 'permits' ? counted(permits, 'permit') : mode);

function holderItem(lock, holder, mayForce, now) {
  const force = mayForce && actionButton('Force-release…', `Force-release the lease of ${clientText(holder)}`, () => openForceDialog(lock.lock, holder));
  return keyed(holder.token, make('li', '', headline(make('b', '', clientLabel(holder)), force), fieldList([
    ['Reason', reasonOf(holder)],
    ['Held since', `${dateTime(holder.from, now)} (${duration(now - holder.from)})`],
    ['Expires', holder.end === Infinity ? 'never' : `${deadline(holder.end, now)} (in ${duration(holder.end - now)}) unless renewed`],
    ['Mode', modeOf(holder)],
    ['Fencing token', `${holder.token}`],
    ['Note', between(' · ', flagsOf(holder))],
    ...metadataFields(holder),
  ])));
}

function waiterItem(lock, waiter, mayForce, now) {
  const connection = waiter.metadata['oarlock.background'] ? 'in the background' : !waiter.attached && 'disconnected';
  const remove = mayForce && actionButton('Remove…', `Remove ${clientText(waiter)} from the queue`, () => openRemoveWaiterDialog(lock.lock, waiter));
  const facts = between(' · ', [`waiting ${duration(now - waiter.from)}`, modeOf(waiter), connection, ...flagsOf(waiter)]);
  return keyed(waiter.id, make('li', '',
    headline([make('b', '', clientLabel(waiter)), because(purposeOf(waiter)), make('span', 'soft', facts)], remove),
    fieldList(metadataFields(waiter))));
}

function freezeItem(freeze, me, now) {
  const { name } = freeze;
  const lift = may(me, 'force', name) && actionButton('Lift…', `Lift the freeze on ${name}`, () => openLiftDialog(freeze));
  const facts = between(' · ', [freeze.reason && linked(freeze.reason), ['by ', clientLabel(freeze)]]);
  return keyed(freeze.token, make('li', '', headline([make('b', '', scopeOf(freeze)), ' ', until(freeze.end, now), make('span', 'soft', facts)], lift)));
}

/** Describes how the user can acquire the lock, with the CLI command to run. */
function advice(lock, me) {
  if (!may(me, 'acquire', lock.lock)) return make('p', '', 'You need the ', make('code', '', 'acquire'), ' permission for this lock.');
  const keeper = keeperOf(lock);
  if (keeper) return releaseAdvice(lock, keeper);
  const isFree = lock.why.cause === 'free' && !lock.freezes.length;
  const estimate = lock.why.estimate_ms >= ESTIMATE_MS_MIN && ` (estimated wait: ${duration(lock.why.estimate_ms)})`;
  const text = isFree ? 'Hold this lock for an hour:' : ['Wait for this lock', estimate, ', then hold it for an hour:'];
  const oldest = lock.waiting_build ?? lock.newest_build;
  return [
    make('p', '', text),
    command('lock', lock, isFree ? '--for 1h' : '--for 1h --wait'),
    oldest !== undefined && make('p', 'soft', `Requests with a build number below ${oldest} are rejected.`),
  ];
}

/** Explains how to release a lock that a failed job has kept. Waiting for it would never succeed. */
function releaseAdvice(lock, keeper) {
  const text = 'A failed job keeps this lock until someone releases it. Force-release it, or run';
  // Earlier clients keep a lock under a holder name such as `failed-17`.
  const options = nameOf(keeper) === undefined ? '' : `--as=${quoted(nameOf(keeper))}`;
  return [make('p', '', `${text} this command with the job's access token:`), command('release', lock, options)];
}

function command(verb, { lock: name }, options) {
  const all = `${options} ${endpointOption()}`.trimStart();
  // A name with a leading dash would be parsed as an option.
  return commandBox(`oarlock ${verb} ${name.startsWith('-') ? `${all} -- ${quoted(name)}` : `${quoted(name)} ${all}`}`);
}

/** Renders the grants that have been loaded, and the ended freezes of the same period. */
function historyItems(lock, past, now) {
  const from = lock.older ? lock.grants.at(-1).since : '';
  const thawed = [...(past?.thawed.values() ?? [])].map(({ grant }) => grant).filter((it) => it.until >= from && blocks({ ...it, name: it.lock }, lock.lock));
  const entries = [...lock.grants.map((it) => [it.token, grantItem(it, now)]), ...thawed.map((it) => [it.token, thawedItem(it, now)])];
  return entries.sort(([a], [b]) => b - a).map(([, item]) => item);
}

function thawedItem(freeze, now) {
  return make('li', 'frozen',
    make('p', '', 'Freeze of ', named(freeze.lock), ' by ', clientLabel(freeze), because(freeze.metadata.reason)),
    make('p', 'soft', between(' · ', [dateTime(Date.parse(freeze.since), now), [`ended after ${duration(freeze.held_ms)}`, because(endReasonOf(freeze))]])));
}

/** Renders one grant of the lock's history. */
function grantItem(grant, now) {
  const kind = isLost(grant) || hasFailed(grant) ? 'lost' : grant.how === null ? 'held' : 'released';
  const stillHeld = grant.result ? `${grant.result}, still held` : 'still held';
  const ended = grant.how === null ? stillHeld : [`${endCauseOf(grant)} after ${duration(grant.held_ms)}`, because(endReasonOf(grant))];
  const waited = grant.waited_ms >= WAIT_MS && `waited ${duration(grant.waited_ms)}`;
  const override = grant.metadata['oarlock.override'];
  return make('li', kind,
    make('p', '', clientLabel(grant), because(purposeOf(grant))),
    override && make('p', '', 'Override', because(override)),
    make('p', 'soft', between(' · ', [dateTime(Date.parse(grant.since), now), waited, ended, `fencing token ${grant.token}`])));
}
