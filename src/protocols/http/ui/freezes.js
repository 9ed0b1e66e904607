// Shows active freezes as banners at the top, and scheduled freezes in one collapsed line.

import { openEditDialog, openLiftDialog, openRemovePlanDialog } from './freeze-dialogs.js';
import { call, inMs } from './node.js';
import { linked, nameOf, who } from './people.js';
import { may } from './rights.js';
import { between, button, byId, fill, fillOrHide, keyed, make, named, sentence } from './show.js';
import { counted, moment, period, until } from './words.js';

// Further banners are collapsed, so that they do not push the lock list off the screen.
const BANNERS_MAX = 3;

/** Adds the absolute expiry time to a freeze that was just fetched. */
export const withExpiry = (freeze) => ({ ...freeze, except: freeze.except ?? [], end: inMs(freeze.ends_in_ms) });

export const endOf = ({ end }, now) => (end === Infinity ? 'until it is lifted' : until(end, now));

export async function readFreezes(signal) {
  const { freezes, plans = [] } = await call('GET', '/v1/freezes?consistency=stale', signal);
  return { freezes: freezes.map(withExpiry), plans };
}

const covered = (name) => (name === '/' ? 'All locks' : named(name));

const staysOpen = ({ except = [] }) => except.length > 0 && [between(', ', except.map(named)), except.length === 1 ? ' stays open' : ' stay open'];

/** Shows active and scheduled freezes, with the buttons that the user has permission for. */
export function showFreezes(freezes, plans, me, now) {
  const banners = freezes.map((freeze) => banner(freeze, freezes, plans, me, now));
  fillOrHide(byId('freezes'), banners.slice(0, BANNERS_MAX));
  const folded = freezes.slice(BANNERS_MAX);
  const names = between(', ', folded.map((it) => covered(it.name)));
  fold('more-freezes', [`${counted(folded.length, 'more freeze')}: `, names], banners.slice(BANNERS_MAX));
  const coming = plans.map((plan) => ({ ...plan, later: windowsAfter(plan, now) }));
  coming.sort((a, b) => (a.later[0]?.from ?? Number.MAX_VALUE) - (b.later[0]?.from ?? Number.MAX_VALUE));
  const [next] = coming;
  const broken = coming.filter((plan) => plan.problem).length;
  const title = between(' · ', [
    counted(coming.length, 'planned freeze'),
    broken > 0 && make('b', 'bad', `${broken} with a problem`),
    next?.later[0] && ['next: ', covered(next.name), ` ${period(next.later[0].from, next.later[0].until, now)}`, next.reason && [': ', named(next.reason)]],
  ]);
  fold('plans', title, coming.map((plan) => planItem(plan, me, now)));
}

function fold(id, title, items) {
  byId(id).hidden = !items.length;
  fill(byId(id).querySelector('summary'), items.length > 0 && title);
  fill(byId(id).querySelector('ul'), items);
}

function windowsAfter({ windows }, now) {
  return windows.map((it) => ({ from: Date.parse(it.from), until: Date.parse(it.until) })).filter((it) => it.from > now);
}

function banner(freeze, all, plans, me, now) {
  const { name } = freeze;
  const plan = plans.find((it) => it.state === 'in-force' && it.name === name && it.owner === freeze.owner && it.reason === freeze.reason);
  const origin = plan && (plan.every ? `every ${plan.every}, ${plan.zone}` : 'as planned');
  const title = [covered(name), name === '/' ? ' are frozen ' : ' is frozen '];
  const actions = may(me, 'force', name) && make('div', 'actions',
    button('Change…', `Change the freeze of ${name}`, () => openEditDialog(freeze)),
    button('Lift…', `Lift the freeze of ${name}`, () => openLiftDialog(all.filter((it) => it.name === name))));
  const by = ['by ', who(freeze), ` since ${moment(Date.parse(freeze.since), now)}`];
  return keyed(freeze.token, make('li', 'band',
    make('div', '',
      make('p', 'headline', make('b', '', title), endOf(freeze, now)),
      make('p', '', between(' · ', [freeze.reason && linked(freeze.reason), by, origin, staysOpen(freeze)]))),
    actions));
}

const STATES = { 'in-force': 'in force now', lifted: 'lifted for this window' };

function planItem(plan, me, now) {
  const windows = plan.later.map((it) => period(it.from, it.until, now));
  const times = plan.every ? [`every ${plan.every}, ${plan.zone}`, windows[0] && `next ${windows[0]}`] : windows;
  const mayRemove = may(me, 'force', plan.name) || (plan.own && may(me, 'acquire', plan.name));
  const declared = nameOf(plan) !== undefined;
  return keyed(plan.plan, make('li', '',
    make('div', '',
      make('p', '', make('b', '', covered(plan.name)), ' ', between(' · ', [...times, STATES[plan.state]])),
      make('p', 'soft', between(' · ', [plan.reason && linked(plan.reason), [declared ? 'declared by ' : 'by ', who(plan)], staysOpen(plan)])),
      plan.problem && make('p', 'bad', sentence(plan.problem))),
    mayRemove && button('Remove…', `Remove the planned freeze of ${plan.name}`, () => openRemovePlanDialog(plan))));
}
