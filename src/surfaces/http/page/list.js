// The list of locks: one page of those with a prefix, or those among them that a search finds.

import { call, pathOf } from './node.js';
import { byId, countdown, make, modeOf, named, stamped, who } from './show.js';

const PAGE = 50;
// The largest page that a node gives. A search begins with small ones, which are enough for a frequent text.
const SEARCHED_PAGE_MAX = 1000;
// So many locks are looked up one by one after a search; the rest follows with the next change.
const CHANGED_MAX = 50;
// A lease with less time left has probably been renewed by now, which is no event.
const SHORT_MS = 5_000;

const COLUMNS = ['Lock', 'Holder', 'Mode', 'Token', 'Time left', 'Waiting'];
const isNumber = (column) => column === 'Token' || column === 'Time left';

const isUsed = (lock) => lock.held || lock.queue_length > 0;

export class LockList {
  prefix = '';
  find = '';
  /** The cursor of each page up to this one. */
  #cursors = [null];
  #next = null;
  #locks = [];
  #rows = new Map();
  #changed = new Set();
  #search = null;

  /** `href` gives the address of a lock within this page. */
  constructor(href) {
    this.href = href;
  }

  /** Begins anew with the first page. */
  async show(prefix, find) {
    [this.prefix, this.find] = [prefix, find];
    this.#cursors = [null];
    await this.load();
  }

  async turn(forward) {
    if (forward) this.#cursors.push(this.#next);
    else this.#cursors.pop();
    await this.load();
    byId('locks').scrollIntoView({ block: 'nearest' });
  }

  /** Loads the present page. A later call ends an earlier one. */
  async load() {
    this.#search?.abort();
    this.#search = new AbortController();
    const { signal } = this.#search;
    this.#changed.clear();
    try {
      await (this.find ? this.#searchPages(signal) : this.#loadPage(signal));
    } catch (error) {
      if (!signal.aborted) throw error;
    }
  }

  async #page(limit, cursor, signal) {
    const after = cursor ? `&cursor=${cursor}` : '';
    const prefix = encodeURIComponent(this.prefix);
    const page = await call('GET', `/v1/locks?prefix=${prefix}&limit=${limit}${after}&consistency=stale`, signal);
    signal.throwIfAborted();
    page.locks.forEach(stamped);
    return page;
  }

  async #loadPage(signal) {
    const page = await this.#page(PAGE, this.#cursors.at(-1), signal);
    this.#render(page.locks, page.cursor);
    const first = (this.#cursors.length - 1) * PAGE;
    const range = page.locks.length ? `Locks ${first + 1} to ${first + page.locks.length}` : 'No locks';
    const part = page.only ? `, only below ${page.only.join(', ')}: your token shows no others` : '';
    byId('count').textContent = `${range}${page.cursor ? ', and more' : ''}${part}`;
  }

  async #searchPages(signal) {
    const found = [];
    let cursor = this.#cursors.at(-1);
    let [count, size] = [0, PAGE];
    do {
      const page = await this.#page(size, cursor, signal);
      size = Math.min(size * 4, SEARCHED_PAGE_MAX);
      found.push(...page.locks.filter((lock) => this.#matches(lock)));
      count += page.locks.length;
      cursor = page.cursor;
      this.#render(found, cursor);
      const more = cursor && found.length < PAGE ? ' so far' : '';
      byId('count').textContent = `${found.length} found among ${count.toLocaleString()} locks${more}`;
    } while (cursor && found.length < PAGE);
  }

  #matches(lock) {
    const wanted = this.find.toLowerCase();
    const texts = [lock.lock, ...[...lock.holders, ...lock.waiters].map((client) => who(client))];
    return texts.some((text) => text.toLowerCase().includes(wanted));
  }

  /** Whether a change of this lock can change what is shown. */
  concerns(event) {
    if (!event.lock.startsWith(this.prefix)) return false;
    if (!this.find) return !this.#next || event.lock <= (this.#locks.at(-1)?.lock ?? '');
    const isFound = this.#matches({ lock: event.lock, holders: [{ owner: event.owner ?? '' }], waiters: [] });
    if (!isFound && !this.#rows.has(event.lock)) return false;
    if (this.#changed.size < CHANGED_MAX) this.#changed.add(event.lock);
    return true;
  }

  /** Shows what has changed. A search looks up the changed locks alone, not all of them again. */
  async refresh() {
    if (!this.find) return this.load();
    const soon = performance.now() + SHORT_MS;
    const short = this.#locks.filter((lock) => lock.holders.some((holder) => holder.until < soon));
    const names = [...new Set([...this.#changed, ...short.map((lock) => lock.lock)])].slice(0, CHANGED_MAX);
    this.#changed.clear();
    const look = async (name) => stamped(await call('GET', `${pathOf('locks', name)}?consistency=stale`));
    const locks = await Promise.all(names.map(look));
    const rest = this.#locks.filter((lock) => !names.includes(lock.lock));
    const found = locks.filter((lock) => isUsed(lock) && this.#matches(lock));
    const order = (a, b) => (a.lock < b.lock ? -1 : 1);
    this.#render([...rest, ...found].sort(order), this.#next);
  }

  choose(name) {
    for (const [lock, row] of this.#rows) row.classList.toggle('chosen', lock === name);
    this.chosen = name;
  }

  /** Focuses the lock that was open. */
  focus(name) {
    (this.#rows.get(name)?.querySelector('a') ?? byId('prefix')).focus();
  }

  /** Keeps the rows of locks that stay, and with them the focus. */
  #render(locks, next) {
    const rows = new Map();
    for (const lock of locks) {
      const row = this.#rows.get(lock.lock) ?? this.#row(lock.lock);
      if (row.revision !== undefined && row.revision !== lock.revision) {
        row.classList.remove('changed');
        // Reading the width ends the animation before it begins again.
        row.classList.toggle('changed', row.offsetWidth > 0);
      }
      row.revision = lock.revision;
      // The address has the filter as well, which may have changed.
      row.querySelector('a').href = this.href(lock.lock);
      // On narrow screens a cell puts its children side by side, so its words are one of them.
      contents(lock).forEach((parts, at) => row.cells[at + 1].replaceChildren(...(parts.length ? [make('span', '', ...parts)] : [])));
      rows.set(lock.lock, row);
    }
    [this.#locks, this.#next, this.#rows] = [locks, next, rows];
    const wanted = [...rows.values()];
    const body = byId('rows');
    const isSame = wanted.length === body.children.length && wanted.every((row, at) => row === body.children[at]);
    if (!isSame) {
      const focused = document.activeElement;
      body.replaceChildren(...wanted);
      if (body.contains(focused)) focused.focus({ preventScroll: true });
    }
    byId('back').disabled = this.#cursors.length === 1;
    byId('more').disabled = !next;
  }

  #row(name) {
    const cells = COLUMNS.map((column) => {
      const cell = make('td', isNumber(column) ? 'number' : '');
      cell.dataset.column = column;
      return cell;
    });
    cells[0].append(make('a', 'name', name));
    return make('tr', name === this.chosen ? 'chosen' : '', ...cells);
  }
}

/** The cells of a lock after its name. */
function contents(lock) {
  const [holder] = lock.holders;
  const waiting = lock.waiters.flatMap((waiter, at) => (at ? [', ', named(who(waiter))] : [named(who(waiter))]));
  const unnamed = lock.queue_length - lock.waiters.length;
  if (unnamed > 0) waiting.push(` and ${unnamed} more`);
  if (!holder) return [[make('span', 'soft', 'none')], [], [], [], waiting];
  const others = lock.holder_count > 1 ? [` and ${lock.holder_count - 1} more`] : [];
  return [[named(who(holder)), ...others], [modeOf(holder)], [`${holder.token}`], [countdown(holder.until)], waiting];
}
