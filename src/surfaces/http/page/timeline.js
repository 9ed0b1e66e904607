// The time line: who held which lock, who waited and what was frozen, as bars, beside what is usual.
//
// Grants that ended are read once, and then those that ended since. The caller knows who waits and what is frozen.

import { axis, bar, explained, facts, legend, placed } from './bars.js';
import { call, clusterNow } from './node.js';
import { covers, gathered, joined, rangeFor, spanOf, summed, ticks, within } from './spans.js';
import { byId, make } from './show.js';

const ROWS = 10;
// Bars that are closer to each other than this are one.
const BAR_PX = 4;
// A name in a bar needs so much room.
const LABEL_PX = 48;
// Beyond so many the page begins anew.
const GRANTS_MAX = 20_000;
// Room for a time below the bars.
const TICK_PX = 110;

const isFrozen = ({ name, grant }, lock) => covers(name, lock) && !(grant.except ?? []).some((except) => covers(except, lock));

const rangeMaxMs = () => Number(byId('range').value) * 3_600_000;

export class Timeline {
  #query = null;
  /** Ended grants and freezes by token. */
  #ended = new Map();
  #thawed = new Map();
  #held = [];
  #next = 0;
  #completeFrom = null;
  #present = null;
  #rowCount = ROWS;
  #shownBar = null;

  /**
   * `box` is hidden while nothing is known, and has the list. `href` gives the address of a lock; without it, the only
   * lock needs no name. `onDrawn` learns what the list lacks.
   */
  constructor(box, href = null, onDrawn = () => {}) {
    [this.box, this.href, this.onDrawn] = [box, href, onDrawn];
    const root = box.querySelector('.past');
    this.root = root;
    this.about = make('div', 'about');
    root.addEventListener('focusin', (event) => this.#explain(event.target.closest('.bar')));
    root.addEventListener('focusout', () => this.#explain(null));
    root.addEventListener('pointerover', (event) => event.pointerType === 'mouse' && this.#explain(event.target.closest('.bar') ?? this.#focused()));
    root.addEventListener('pointerleave', () => this.#explain(this.#focused()));
    root.addEventListener('click', (event) => this.#nearest(event)?.focus());
    root.addEventListener('keydown', (event) => this.#move(event));
    addEventListener('resize', () => this.draw());
  }

  /**
   * Reads what ended since the last time. `query` says of which locks; another one begins anew. Returns whether the
   * answer still matters.
   */
  async read(query) {
    if (query !== this.#query || this.#ended.size > GRANTS_MAX) {
      [this.#query, this.#next, this.#completeFrom, this.#rowCount] = [query, 0, null, ROWS];
      this.#present = null;
      this.#ended.clear();
      this.#thawed.clear();
    }
    const found = await call('GET', `/v1/history?${query}&after=${this.#next}`);
    if (query !== this.#query) return false;
    for (const grant of found.grants) if (grant.how) this.#ended.set(grant.token, spanOf(grant));
    for (const freeze of found.freezes) this.#thawed.set(freeze.token, spanOf({ ...freeze, except: found.except?.[freeze.token] }));
    // It may have ended while the node looked.
    this.#held = found.grants.filter((grant) => !grant.how && !this.#ended.has(grant.token));
    // More than one answer can hold ended since the last one: nothing is whole before this one.
    if (found.complete_from && (this.#completeFrom === null || found.more)) this.#completeFrom = Date.parse(found.complete_from);
    this.#next = found.next;
    return true;
  }

  /** Shows these locks and freezes with what ended before. */
  show(locks, freezes) {
    this.#present = { locks, freezes, at: clusterNow() };
    this.draw();
  }

  more() {
    this.#rowCount += 2 * ROWS;
    this.draw();
  }

  /** Draws everything anew, unless the user looks at a bar. */
  draw() {
    if (this.#shownBar || this.#focused() || !this.#present) return;
    const { at: now } = this.#present;
    const holds = [...this.#ended.values(), ...this.#held.map((grant) => spanOf(grant, now))];
    const locks = gathered(holds, this.#present.locks, now);
    const earliest = locks.flatMap((lock) => [...lock.holds, ...lock.waits]).reduce((least, it) => Math.min(least, it.from), now);
    const range = { from: now - rangeFor(earliest, now, rangeMaxMs()), until: now, completeFrom: this.#completeFrom };
    const rows = locks.map((lock) => summed(lock, range)).filter((lock) => lock.holds.length || lock.waits.length);
    rows.sort((a, b) => b.waitingMs - a.waitingMs || (b.longest?.ms ?? 0) - (a.longest?.ms ?? 0) || (a.name < b.name ? -1 : 1));
    const frozen = this.#present.freezes.map((it) => ({ name: it.name, from: Date.parse(it.since), until: now, isNow: true, grant: it }));
    const freezes = within([...this.#thawed.values(), ...frozen], range.from, now);
    // A hidden list has no width.
    this.box.hidden = rows.length === 0;
    const width = this.root.clientWidth || 1;
    [range.slotMs, range.labelMs] = [BAR_PX, LABEL_PX].map((px) => ((range.until - range.from) * px) / width);
    const offsetMs = -new Date(now).getTimezoneOffset() * 60_000;
    range.ticks = ticks(range.from, now, Math.floor(width / TICK_PX), offsetMs);
    const shown = rows.slice(0, this.#rowCount);
    const items = shown.map((lock) => this.#row(lock, freezes.filter((it) => isFrozen(it, lock.name)), range));
    const link = this.root.contains(document.activeElement) ? document.activeElement.href : null;
    this.root.replaceChildren(...items, axis(range), legend());
    if (link) [...this.root.querySelectorAll('a')].find((it) => it.href === link)?.focus({ preventScroll: true });
    this.onDrawn({ count: rows.length, isCut: shown.length < rows.length, isWhole: !(range.completeFrom > range.from), completeFrom: range.completeFrom });
  }

  #row(lock, freezes, range) {
    const track = make('div', 'track');
    track.setAttribute('role', 'group');
    track.setAttribute('aria-label', `Time line of ${lock.name}; the arrow keys move along it`);
    if (range.completeFrom > range.from) track.append(placed(make('span', 'unknown'), { from: range.from, until: range.completeFrom }, range));
    for (const at of range.ticks) track.append(placed(make('span', 'tick'), { from: at, until: at }, range));
    const bars = [['frozen', freezes], ['wait', lock.waits], ['hold', lock.holds]].flatMap(([kind, spans]) => (
      joined(spans.map((it) => ({ from: it.from, until: it.until, all: [it] })), range.slotMs).map((group) => bar(kind, group, range))
    ));
    // The order of the arrow keys is that of time.
    bars.sort((a, b) => a.group.from - b.group.from);
    if (bars.length) bars.at(-1).tabIndex = 0;
    track.append(...bars);
    return make('li', '', facts(lock, this.href), track);
  }

  #focused() {
    return this.root.contains(document.activeElement) ? document.activeElement.closest('.bar') : null;
  }

  /** The bar that a finger meant: many are narrow. */
  #nearest(event) {
    const bars = [...(event.target.closest('.track')?.querySelectorAll('.bar') ?? [])];
    if (event.target.closest('.bar')) return event.target.closest('.bar');
    const far = (it) => {
      const box = it.getBoundingClientRect();
      return Math.max(box.left - event.clientX, event.clientX - box.right, 0);
    };
    return bars.length ? bars.reduce((best, it) => (far(it) < far(best) ? it : best)) : null;
  }

  #move(event) {
    const from = event.target.closest('.bar');
    if (!from) return;
    if (event.key === 'Escape' && this.about.isConnected) {
      // The first one only closes the text.
      event.stopPropagation();
      this.#explain(null);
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

  #explain(target) {
    if (target === this.#shownBar) return;
    this.#shownBar = target;
    if (!target) {
      this.about.remove();
      return;
    }
    this.about.replaceChildren(...explained(target.kind, target.group));
    target.setAttribute('aria-label', [...this.about.children].map((it) => it.textContent).join('. '));
    target.parentElement.after(this.about);
  }
}
