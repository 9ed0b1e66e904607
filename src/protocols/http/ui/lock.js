// The detail panel of the selected lock: its state, available actions, holders, waiters, value and
// history.

import { shown } from './address.js';
import { axis, drawTrack, scaled } from './bars.js';
import { openForceDialog, openLockDelayDialog } from './dialogs.js';
import { openLiftDialog } from './freeze-dialogs.js';
import { endOf, withExpiry } from './freezes.js';
import { call, clusterNow, pathOf, withAbsoluteTimes } from './node.js';
import { because, howOf, isLost, keeperOf, linked, marksOf, nameOf, purposeOf, reasonOf, sharing, textsOf, who, whoText, whyClosed } from './people.js';
import { may } from './rights.js';
import { between, button, byId, fill, keyed, make, named, sentence } from './show.js';
import { WAIT_MS } from './spans.js';
import { timelineOf } from './timeline.js';
import { counted, moment, number, quoted, span, until } from './words.js';

const GRANTS = 20;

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
  const grantsBefore = (before) => call('GET', `${pathOf('history', name)}?limit=${GRANTS}${before}&consistency=stale`, signal);
  const newest = await grantsBefore('');
  const isSame = earlier && JSON.stringify(earlier.grants.slice(0, GRANTS).map(grantState)) === JSON.stringify(newest.grants.map(grantState));
  [lock.grants, lock.older] = isSame ? [earlier.grants, earlier.older] : [newest.grants, newest.next];
  if (wantsOlder && lock.older) {
    const page = await grantsBefore(`&before=${lock.older}`);
    [lock.grants, lock.older] = [[...lock.grants, ...page.grants], page.next];
  }
  wantsOlder = false;
  return lock;
}

const grantState = ({ token, how, metadata }) => [token, how, metadata];

/** Updates the text of the panel, or clears it if the lock has not been fetched. */
export function writeLock({ value: lock, problem }, me, isServing) {
  const { lock: name } = shown();
  const now = clusterNow();
  byId('lock').hidden = !name;
  fill(byId('lock-title'), name && named(name));
  fill(byId('why'), lock ? between(' ', state(lock, now)) : name && problem && problem.kind !== 'unauthenticated' && sentence(problem.message));
  byId('lock-details').hidden = !lock;
  fill(byId('advice'), lock && advice(lock, me, isServing));
  const mayForce = Boolean(lock) && may(me, 'force', name);
  byId('open-lock').hidden = !mayForce || lock.reopens === null;
  byId('open-lock').onclick = lock && (() => openLockDelayDialog(lock));
  const frozen = [...new Set(lock?.freezes.map((it) => it.name))].filter((it) => may(me, 'force', it));
  fill(byId('lifts'), frozen.map((it) => {
    const text = frozen.length > 1 ? ['Lift ', named(it), '…'] : 'Lift the freeze…';
    return button(text, `Lift the freeze of ${it}`, () => openLiftDialog(lock.freezes.filter((freeze) => freeze.name === it)));
  }));
  part('holders', lock && [lock.holders.map((it) => holderItem(lock, it, mayForce, now)), unnamed(lock.holder_count - lock.holders.length)]);
  part('waiters', lock && [lock.waiters.map((it) => waiterItem(it, now)), unnamed(lock.queue_length - lock.waiters.length)]);
  part('value', lock?.value?.value);
  part('history', lock?.grants.map((it) => grantItem(it, now)));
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
  const waited = longest && [`longest wait ${span(longest.ms)}: `, who(longest.client), ` from ${moment(longest.until - longest.ms, range.until)}`];
  fill(facts, between(' · ', [usualMs !== null && `usual hold ${span(usualMs)}`, waited]));
}

/** Returns sentences that describe what blocks a new acquire of the lock. */
function state(lock, now) {
  const [holder] = lock.holders;
  const frozen = lock.freezes.slice(0, 3).map((it) => [make('b', 'bad', `Frozen ${endOf(it, now)}`), ' by ', who(it), because(it.reason), '.']);
  const others = lock.holder_count > 1 && ` and ${number(lock.holder_count - 1)} more`;
  const held = holder && [
    make('b', '', `Held for ${span(now - holder.from)}`),
    [' by ', who(holder), others, because(purposeOf(holder)), sharing(lock) && ` (${sharing(lock)})`, '.'],
  ];
  const closed = lock.reopens !== null && [make('b', 'bad', `Closed ${until(lock.reopens, now)}.`), ' ', whyClosed(lock.grants[0]), '.'];
  const waiting = lock.queue_length > 0 && `${counted(lock.queue_length, 'client waits', 'clients wait')}.`;
  const isFree = !frozen.length && !held && !closed && !waiting;
  const oldest = lock.waiting_build ?? lock.newest_build;
  const build = oldest !== undefined && `Builds before ${oldest} are refused.`;
  return [...frozen, closed, held, waiting, isFree && make('b', '', 'Free.'), build];
}

/** Describes how the user can acquire the lock, with the CLI command to run. */
function advice(lock, me, isServing) {
  if (!isServing) return make('p', '', 'Nothing, until the majority is back.');
  if (!may(me, 'acquire', lock.lock)) return make('p', '', 'Your access token lacks the right to take this lock.');
  const keeper = keeperOf(lock);
  if (keeper) return howToFree(lock, keeper);
  const isFree = lock.why.cause === 'free';
  const estimate = lock.why.estimate_ms > 0 && `, probably for ${span(lock.why.estimate_ms)}`;
  const behind = lock.queue_length > 0 && `, behind ${counted(lock.queue_length, 'client')}`;
  const text = isFree ? 'Reserve it now:' : [lock.freezes.length ? 'Wait for the end of the freeze' : 'Wait for it', behind, estimate, ':'];
  return [make('p', '', text), command('lock', lock, isFree ? '--for 1h' : '--for 1h --wait')];
}

/** Explains how to free a lock that a failed job has kept. Waiting for it would never succeed. */
function howToFree(lock, keeper) {
  const text = 'A failed job keeps it until a person releases it';
  if (nameOf(keeper) === undefined) return make('p', '', `${text}: by force, or with the command in the log of that job.`);
  return [make('p', '', `${text}: by force, or with the access token of that job:`), command('release', lock, `--as=${quoted(nameOf(keeper))}`)];
}

function command(verb, { lock: name }, options) {
  // A name with a leading dash would be parsed as an option.
  const words = name.startsWith('-') ? `${options} -- ${quoted(name)}` : `${quoted(name)} ${options}`;
  return make('code', 'command name', `oarlock ${verb} ${words}`);
}

const unnamed = (count) => count > 0 && make('li', 'soft', `and ${number(count)} more`);

const modeOf = ({ mode, permits }) => (mode === 'permits' ? counted(permits, 'permit') : mode);

/** Renders a holder or waiter with its reason, the given facts and its metadata. */
function person(client, facts, action) {
  const pairs = textsOf(client).map(([key, text]) => [make('dt', '', named(key)), make('dd', '', linked(text))]);
  return make('li', '',
    make('p', '', make('b', '', who(client)), reasonOf(client) && [': ', reasonOf(client)]),
    make('p', 'soft', between(' · ', [...facts, ...marksOf(client)])),
    pairs.length > 0 && make('dl', '', pairs),
    action);
}

function holderItem(lock, holder, mayForce, now) {
  const end = holder.end === Infinity ? 'no end' : `${until(holder.end, now)} unless renewed`;
  const force = mayForce && button('Force release…', `Force release: take it from ${whoText(holder)}`, () => openForceDialog(lock.lock, holder));
  return keyed(holder.token, person(holder, [`since ${moment(holder.from, now)}`, end, modeOf(holder), `token ${holder.token}`], force));
}

function waiterItem(waiter, now) {
  const how = waiter.metadata['oarlock.background'] ? 'in the background' : !waiter.attached && 'not connected';
  return person(waiter, [`for ${span(now - waiter.from)}`, waiter.mode !== 'exclusive' && modeOf(waiter), how]);
}

/** Renders one entry of the lock's history. */
function grantItem(grant, now) {
  const kind = grant.how === null ? 'held' : isLost(grant) ? 'lost' : 'released';
  const ended = grant.how === null ? 'holds it' : [`${howOf(grant)} after ${span(grant.held_ms)}`, because(grant.reason)];
  const waited = grant.waited_ms >= WAIT_MS && `waited ${span(grant.waited_ms)}`;
  return make('li', kind,
    make('p', '', who(grant), because(purposeOf(grant))),
    make('p', 'soft', between(' · ', [moment(Date.parse(grant.since), now), waited, ended, `token ${grant.token}`])));
}
