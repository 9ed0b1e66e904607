// The parts of the time line: bars, the words beside them, and what a bar stands for.

import { clusterNow } from './node.js';
import { WAIT_MS } from './spans.js';
import { make, named, span, textsOf, who } from './show.js';

// Names that one bar tells.
const OWNERS = 5;

const clock = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit' });
const clockWithSeconds = new Intl.DateTimeFormat(undefined, { timeStyle: 'medium' });
const dayAndClock = new Intl.DateTimeFormat(undefined, { month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit' });

/** Seconds matter only lately, and the date later. */
function time(at) {
  const age = clusterNow() - at;
  return (age < 900_000 ? clockWithSeconds : age < 43_200_000 ? clock : dayAndClock).format(at);
}

/** Who has the lock, who waits and what is usual: the answer to most questions, and all that a screen reader needs. */
export function facts(lock, href) {
  const parts = [];
  if (href) {
    const link = make('a', 'name', lock.name);
    link.href = href(lock.name);
    parts.push(link);
  }
  const { holders = [], holder_count: count = 0, waiters = [], queue_length: queue = 0 } = lock.present ?? {};
  const [holder] = holders;
  if (holder) {
    const isLong = lock.usualMs !== null && holder.held_ms > 2 * lock.usualMs && holder.held_ms > 60_000;
    const others = count > 1 ? ` and ${count - 1} more` : '';
    parts.push(make('span', isLong ? 'late' : '', 'held by ', named(who(holder)), `${others} for ${span(holder.held_ms)}`));
  }
  const [first] = waiters;
  if (first) parts.push(make('span', '', queue > 1 ? `${queue} wait, ` : '', named(who(first)), `${queue > 1 ? '' : ' waits'} for ${span(first.waiting_ms)}`));
  if (lock.usualMs !== null) parts.push(make('span', '', `usual hold ${span(lock.usualMs)}`));
  if (lock.longest) parts.push(make('span', '', `longest wait ${span(lock.longest.ms)}, `, named(lock.longest.owner), ` from ${time(lock.longest.until - lock.longest.ms)}`));
  return make('p', 'facts', ...parts);
}

export function axis(range) {
  const format = range.until - range.from > 86_400_000 ? dayAndClock : clock;
  // The last one may lack the room for its text.
  const shown = range.ticks.filter((at) => range.until - at > 1.5 * range.labelMs);
  const labels = shown.map((at) => placed(make('span', '', format.format(at)), { from: at, until: at }, range));
  const item = make('li', 'axis', ...labels);
  item.setAttribute('aria-hidden', 'true');
  return item;
}

export function legend() {
  const kinds = [['hold', 'held'], ['hold lost', 'held and lost'], ['wait', 'waited for'], ['frozen', 'frozen']];
  return make('li', 'legend', ...kinds.map(([kind, text]) => make('span', '', make('i', `bar ${kind}`), text)));
}

/** Puts an element where its span is on the track. */
export function placed(element, { from, until }, range) {
  const share = (ms) => `${((100 * ms) / (range.until - range.from)).toFixed(3)}%`;
  element.style.left = share(from - range.from);
  if (until > from) element.style.width = share(until - from);
  return element;
}

export function bar(kind, group, range) {
  const [first, ...others] = group.all;
  const isLost = kind === 'hold' && group.all.some((it) => it.grant.how && !['released', 'handed-over', 'session-closed'].includes(it.grant.how));
  const element = placed(make('span', `bar ${kind}${isLost ? ' lost' : ''}`), group, range);
  const owner = first.owner ?? who(first.grant);
  if (kind === 'hold' && group.until - group.from > range.labelMs) element.append(others.length ? `${group.all.length} grants` : named(owner));
  element.setAttribute('role', 'img');
  // The whole text comes with the focus: dates take long to write.
  element.setAttribute('aria-label', others.length ? `${owner} and ${others.length} more` : owner);
  element.tabIndex = -1;
  element.kind = kind;
  element.group = group;
  return element;
}

/** What a bar stands for, in words. */
export function explained(kind, { until, all }) {
  const begun = all.reduce((least, it) => Math.min(least, it.begun), Infinity);
  const times = `${time(begun)} to ${all.some((it) => it.isNow) ? 'now' : time(until)}`;
  const longest = (ms) => all.reduce((best, it) => (ms(it) > ms(best) ? it : best));
  if (kind === 'frozen') {
    return all.slice(0, OWNERS).map(({ name, grant }) => make('p', '', named(name), ' frozen by ', named(who(grant)), `, ${times}`, ...reasonOf(grant)));
  }
  if (kind === 'wait') {
    const worst = longest((it) => it.ms);
    const waited = all.length === 1 ? [named(worst.owner), ` waited for ${span(worst.ms)}`] : [`${all.length} waited, the longest `, named(worst.owner), ` for ${span(worst.ms)}`];
    return [make('p', '', ...waited, make('span', 'soft', ` · ${times}`))];
  }
  if (all.length > 1) {
    const worst = longest((it) => it.grant.held_ms);
    const owners = [...new Set(all.map((it) => who(it.grant)))];
    const names = owners.slice(0, OWNERS).flatMap((owner, at) => (at ? [', ', named(owner)] : [named(owner)]));
    const rest = owners.length > OWNERS ? [` and ${owners.length - OWNERS} more`] : [];
    return [
      make('p', '', `${all.length} grants, the longest `, named(who(worst.grant)), ` for ${span(worst.grant.held_ms)}`, make('span', 'soft', ` · ${times}`)),
      make('p', '', ...names, ...rest),
    ];
  }
  const [{ grant }] = all;
  const waited = grant.waited_ms >= WAIT_MS ? ` after a wait of ${span(grant.waited_ms)}` : '';
  const ended = grant.how ? ` · ${grant.how.replaceAll('-', ' ')}` : '';
  const about = textsOf(grant).filter(([key]) => key !== 'reason').map(([key, text]) => make('p', '', named(`${key}: ${text}`)));
  return [
    make('p', '', named(who(grant)), ` for ${span(grant.held_ms)}${waited}`, ...reasonOf(grant), make('span', 'soft', ` · ${times}${ended} · token ${grant.token}`)),
    ...about.slice(0, OWNERS),
  ];
}

function reasonOf(grant) {
  const reason = grant.reason ?? grant.metadata?.reason;
  return reason ? [': ', named(reason)] : [];
}
