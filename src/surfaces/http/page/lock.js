// One lock: who holds it, who waits, what it carries, and its history.

import { call, pathOf } from './node.js';
import { byId, countdown, date, make, modeOf, named, span, stamped, textsOf, who } from './show.js';
import { Timeline } from './timeline.js';

const GRANTS = 20;

export class OneLock {
  name = null;
  #lastToken = undefined;
  #newest = null;
  #older = null;

  /** `force` asks for a forced release of a lock from one of its holders, or without one of a closed lock. It gets the token too. */
  constructor(force) {
    this.force = force;
    this.past = new Timeline(byId('lock-times'));
    byId('open-lock').addEventListener('click', () => force(this.name, null, this.#newest));
  }

  async show(name) {
    const isOther = name !== this.name;
    this.name = name;
    byId('lock').hidden = name === null;
    if (name === null || !isOther) return;
    this.#lastToken = undefined;
    byId('lock-title').replaceChildren(named(name));
    for (const id of ['why', 'holders', 'waiters', 'history']) byId(id).replaceChildren();
    for (const id of ['value', 'open-lock', 'older', 'lock-times']) byId(id).hidden = true;
    await this.refresh();
    if (this.name === name) byId('lock-title').focus();
  }

  async refresh() {
    const { name } = this;
    if (name === null) return;
    const lock = stamped(await call('GET', `${pathOf('locks', name)}?consistency=stale`));
    if (this.name !== name) return;
    byId('why').textContent = lock.why.text;
    // A frozen lock has the same cause, and does not open by force.
    byId('open-lock').hidden = lock.why.reopens_in_ms == null;
    this.#newest = lock.last_token;
    this.#renderHolders(lock);
    const waiters = lock.waiters.map((waiter) => person(waiter, ` · ${modeOf(waiter)} · for ${span(waiter.waiting_ms)}`));
    byId('waiters').replaceChildren(...waiters, ...unnamed(lock.queue_length - lock.waiters.length));
    byId('value').hidden = !lock.value;
    byId('value').querySelector('pre').textContent = lock.value?.value ?? '';
    // A page of older grants stays until the lock changes hands.
    const state = `${lock.last_token} ${lock.holder_count}`;
    if (state === this.#lastToken) return;
    this.#lastToken = state;
    await this.#loadHistory(name, null);
  }

  async showPast() {
    const { name } = this;
    if (name === null) return;
    const [lock, isWanted] = await Promise.all([
      call('GET', `${pathOf('locks', name)}?consistency=stale`),
      this.past.read(`lock=${encodeURIComponent(name)}`),
    ]);
    if (isWanted && this.name === name) this.past.show([lock], lock.freezes ?? []);
  }

  older() {
    return this.#loadHistory(this.name, this.#older);
  }

  #renderHolders(lock) {
    const focused = document.activeElement?.dataset.token;
    const holders = lock.holders.map((holder) => {
      const item = person(holder, ` · ${modeOf(holder)} · token ${holder.token} · `, countdown(holder.until), holder.remaining_ms === null ? '' : ' left');
      const button = make('button', '', 'Force release…');
      button.type = 'button';
      button.dataset.token = holder.token;
      button.addEventListener('click', () => this.force(lock.lock, holder, holder.token));
      item.append(make('div', '', button));
      return item;
    });
    byId('holders').replaceChildren(...holders, ...unnamed(lock.holder_count - lock.holders.length));
    if (focused) byId('holders').querySelector(`[data-token="${focused}"]`)?.focus();
  }

  async #loadHistory(name, before) {
    const from = before ? `&before=${before}` : '';
    const page = await call('GET', `${pathOf('history', name)}?limit=${GRANTS}${from}&consistency=stale`);
    if (this.name !== name) return;
    if (!before) byId('history').replaceChildren();
    byId('history').append(...page.grants.map(grantItem));
    this.#older = page.next;
    byId('older').hidden = page.next === null;
  }
}

function unnamed(count) {
  return count > 0 ? [make('li', 'soft', `and ${count} more`)] : [];
}

/** A holder or waiter with its metadata. */
function person(client, ...about) {
  const item = make('li', '', named(who(client)), ...about);
  const pairs = textsOf(client);
  if (pairs.length) {
    item.append(make('dl', '', ...pairs.flatMap(([key, value]) => [make('dt', 'name', key), make('dd', 'name', value)])));
  }
  return item;
}

/** A grant on the line of time, the newest first. */
function grantItem(grant) {
  const kind = grant.how === null ? 'held' : ['released', 'handed-over', 'session-closed'].includes(grant.how) ? 'released' : 'lost';
  const ended = grant.how === null ? 'holds it' : grant.how.replaceAll('-', ' ');
  const waited = grant.waited_ms >= 1000 ? ` after a wait of ${span(grant.waited_ms)}` : '';
  const reason = grant.reason ? [make('p', '', 'Reason: ', named(grant.reason))] : [];
  return make('li', kind,
    make('p', '', named(who(grant)), ` · token ${grant.token} · ${ended}`),
    make('p', 'soft', `${date(grant.since)}, for ${span(grant.held_ms)}${waited}`),
    ...reason);
}
