// Draws timelines as bars, with tooltips for mouse, touch, keyboard and screen readers.

import { clusterNow } from './api.js';
import { because, endCauseOf, endReasonOf, hasFailed, isLost, linked, purposeOf, otherMetadataOf, clientLabel, clientText } from './clients.js';
import { between, make, named } from './dom.js';
import { escapeLine } from './escape.js';
import { WAIT_MS, joined, ticks } from './intervals.js';
import { dayOf, dateTime, period, duration } from './format.js';
import { blockersOf, endOf } from './waits.js';

// Maximum number of owners or other items in one tooltip.
const OWNERS = 5;
// Bars that together fit into this width are merged.
const BAR_PX = 3;
// Width reserved for one axis label.
const TICK_PX = 52;

/** Adds the axis ticks and the milliseconds per pixel to a time range, for tracks of this width. */
export function scaled(range, widthPx) {
  const width = Math.max(widthPx, TICK_PX);
  const pixelMs = (range.until - range.from) / width;
  const offsetMs = -new Date(range.until).getTimezoneOffset() * 60_000;
  return { ...range, pixelMs, ticks: ticks(range.from, range.until, Math.floor(width / TICK_PX), offsetMs) };
}

/** Positions an element on the track according to its interval. */
function positioned(element, { from, until }, range) {
  const share = (ms) => `${((100 * ms) / (range.until - range.from)).toFixed(3)}%`;
  // Anchor on the right, so that the minimum bar width cannot push the latest bar off the track.
  element.style.right = share(range.until - until);
  if (until > from) element.style.width = share(until - from);
  return element;
}

/** Returns the labels of the time axis. */
export function axis(range) {
  const text = (at) => (range.until - range.from > 86_400_000 && dateTime(at, at) === '00:00' ? dayOf(at) : dateTime(at, at));
  const fits = (at) => Math.min(at - range.from, range.until - at) > (range.pixelMs * TICK_PX) / 3;
  return range.ticks.filter(fits).map((at) => positioned(make('span', '', text(at)), { from: at, until: at }, range));
}

/**
 * Draws the track of a lock into `box`. Skipped while one of its bars has the focus or a tooltip.
 */
export function drawTrack(box, lane, frozen, range) {
  if (box.querySelector('.about, .bar:focus')) return;
  const track = make('div', 'track');
  track.setAttribute('role', 'group');
  track.setAttribute('aria-label', `Timeline of ${escapeLine(lane.name)}. Use the arrow keys to move between bars.`);
  for (const at of range.ticks) track.append(positioned(make('span', 'tick'), { from: at, until: at }, range));
  const [givenUp, waits] = [true, false].map((hasGivenUp) => lane.waits.filter((it) => Boolean(it.hasGivenUp) === hasGivenUp));
  const bars = [['frozen', frozen], ['wait', waits], ['gave-up', givenUp], ['hold', lane.holds]].flatMap(([kind, spans]) => (
    joined(spans.map((it) => ({ from: it.from, until: it.until, all: [it] })), BAR_PX * range.pixelMs).map((group) => bar(kind, group, range))
  ));
  // The arrow keys follow DOM order, which must be chronological.
  bars.sort((a, b) => a.group.from - b.group.from);
  if (bars.length) bars.at(-1).tabIndex = 0;
  track.append(...bars);
  box.replaceChildren(track);
}

const VERBS = { hold: 'held by', wait: 'requested by', 'gave-up': 'requested in vain by', frozen: 'frozen by' };

function bar(kind, group, range) {
  const [first, ...others] = group.all;
  const isBad = kind === 'hold' && group.all.some((it) => isLost(it.grant) || hasFailed(it.grant));
  const element = positioned(make('span', `bar ${kind}${isBad ? ' lost' : ''}`), group, range);
  element.setAttribute('role', 'img');
  // The full label is built on focus, because building it for thousands of bars is slow.
  const { owner } = first.client ?? first.grant;
  element.setAttribute('aria-label', `${VERBS[kind]} ${escapeLine(owner)}${others.length ? ` and ${others.length} more` : ''}`);
  return Object.assign(element, { tabIndex: -1, kind, group });
}

/** Returns the tooltip content of a bar. */
function tooltipContent(kind, { until, all }) {
  const now = clusterNow();
  const begun = all.reduce((least, it) => Math.min(least, it.begun), Infinity);
  const times = all.some((it) => it.isNow) ? `since ${dateTime(begun, now)}` : period(begun, until, now);
  const lengthOf = (it) => (it.hasGivenUp ? it.ms : it.isNow || it.client ? it.until - it.begun : it.grant.held_ms);
  const worst = all.reduce((best, it) => (lengthOf(it) > lengthOf(best) ? it : best));
  const longest = duration(lengthOf(worst));
  if (kind === 'frozen') {
    const reasonOf = (grant) => (grant.how ? grant.metadata.reason : grant.reason);
    const line = ({ name, grant }) => make('p', '', named(name), ' frozen by ', clientLabel(grant), because(reasonOf(grant)));
    return [all.slice(0, OWNERS).map(line), make('p', 'soft', times)];
  }
  if (kind === 'gave-up') {
    const lead = all.length > 1 ? [`${all.length} waiters gave up. Longest: `, clientLabel(worst.client)] : [clientLabel(worst.client), ' gave up'];
    return [make('p', '', lead, ` after ${longest}`), blockersOf(worst.client), make('p', 'soft', between(' · ', [times, endOf(worst.client)]))];
  }
  if (kind === 'wait') {
    const waited = all.length === 1 ? [clientLabel(worst.client), ' waited'] : [`${all.length} waiters. Longest: `, clientLabel(worst.client)];
    return [make('p', '', waited, ` for ${longest}`), make('p', 'soft', times)];
  }
  if (all.length > 1) {
    const owners = [...new Set(all.map((it) => clientText(it.grant)))];
    const rest = owners.length > OWNERS && ` and ${owners.length - OWNERS} more`;
    return [
      make('p', '', `${all.length} grants. Longest: `, clientLabel(worst.grant), ` for ${longest}`),
      make('p', '', between(', ', owners.slice(0, OWNERS).map(named)), rest),
      make('p', 'soft', times),
    ];
  }
  const { grant } = worst;
  const waited = grant.waited_ms >= WAIT_MS && ` after waiting ${duration(grant.waited_ms)}`;
  const ended = grant.how && [endCauseOf(grant), because(endReasonOf(grant))];
  return [
    make('p', '', 'Held by ', clientLabel(grant), ` for ${longest}`, waited, because(purposeOf(grant))),
    otherMetadataOf(grant).slice(0, OWNERS).map(([key, text]) => make('p', '', named(key), ': ', linked(text))),
    make('p', 'soft', between(' · ', [times, ended, `fencing token ${grant.token}`])),
  ];
}

let shown = null;

const barAt = (element) => element?.closest('.track .bar') ?? null;

/** Shows the tooltip of a bar, or hides the tooltip if `target` is `null`. */
export function showTooltip(target) {
  if (target === shown?.target) return;
  shown?.about.remove();
  shown = target && { target, about: make('div', 'about', tooltipContent(target.kind, target.group)) };
  if (!shown) return;
  target.setAttribute('aria-label', [...shown.about.children].map((it) => it.textContent).join('. '));
  target.parentElement.after(shown.about);
}

/** Returns the bar closest to a click or tap. Many bars are too narrow to hit exactly. */
function nearest(event) {
  const far = (it) => {
    const box = it.getBoundingClientRect();
    return Math.max(box.left - event.clientX, event.clientX - box.right, 0);
  };
  const bars = [...(event.target.closest('.track')?.querySelectorAll('.bar') ?? [])];
  return barAt(event.target) ?? bars.reduce((best, it) => (best && far(best) <= far(it) ? best : it), null);
}

function move(event) {
  const from = barAt(event.target);
  if (!from) return;
  if (event.key === 'Escape' && shown) {
    // The first Escape closes only the tooltip, not the lock panel.
    event.stopPropagation();
    showTooltip(null);
    return;
  }
  const bars = [...from.parentElement.querySelectorAll('.bar')];
  const at = { ArrowLeft: bars.indexOf(from) - 1, ArrowRight: bars.indexOf(from) + 1, Home: 0, End: bars.length - 1 }[event.key];
  if (at === undefined) return;
  event.preventDefault();
  if (!bars[at]) return;
  from.tabIndex = -1;
  bars[at].tabIndex = 0;
  bars[at].focus();
}

// The tooltip stays open under the mouse or the focus, because it may contain links.
const isInTooltip = (element) => Boolean(element?.closest('.about'));
const { body } = document;
body.addEventListener('focusin', ({ target }) => isInTooltip(target) || showTooltip(barAt(target)));
body.addEventListener('focusout', ({ relatedTarget }) => isInTooltip(relatedTarget) || showTooltip(null));
body.addEventListener('pointerover', ({ pointerType, target }) => {
  if (pointerType === 'mouse' && !isInTooltip(target)) showTooltip(barAt(target) ?? barAt(document.activeElement));
});
body.addEventListener('click', (event) => nearest(event)?.focus());
body.addEventListener('keydown', move);
