// What is or will be frozen, above the list, and the dialogs that freeze and lift a freeze.

import { call } from './node.js';
import { byId, countdown, date, make, named, tell, who } from './show.js';

/** Shows the freezes that concern names with a prefix, and returns all. */
export async function showFreezes(prefix) {
  const { freezes, plans } = await call('GET', '/v1/freezes?consistency=stale');
  const concerns = ({ name }) => name === '/' || name.startsWith(prefix) || (name.endsWith('/') && prefix.startsWith(name));
  byId('freezes').replaceChildren(...freezes.filter(concerns).map(line), ...plans.filter(concerns).flatMap(planned));
  return freezes;
}

const covered = (name) => (name === '/' ? 'All locks' : named(name));

/** The windows of a plan that begin within the next seven days, or the next one. */
function planned(plan) {
  const later = plan.windows.filter(({ from }) => Date.parse(from) > Date.now());
  if (!later.length) return [];
  const windows = later.map(({ from, until }) => `${date(from)} to ${date(until)}`).join(', ');
  const why = plan.reason ? [': ', named(plan.reason)] : [];
  const item = make('li', 'planned', covered(plan.name), ' will be frozen by ', named(who(plan)), `, ${windows}`, ...why);
  item.title = plan.every ? `every ${plan.every}, ${plan.zone}` : '';
  return [item];
}

function line(freeze) {
  const until = freeze.ends_in_ms === null ? Infinity : performance.now() + freeze.ends_in_ms;
  const left = until === Infinity ? ['until it is lifted'] : [countdown(until), ' left'];
  const why = freeze.reason ? [': ', named(freeze.reason)] : [];
  const except = freeze.except.length ? [' (except ', named(freeze.except.join(', ')), ')'] : [];
  const lift = make('button', '', 'Lift');
  lift.type = 'button';
  lift.addEventListener('click', () => askLift(freeze.name));
  const parts = [covered(freeze.name), ...except, ' frozen by ', named(who(freeze)), ', ', ...left, ...why, ' ', lift];
  const item = make('li', '', ...parts);
  item.title = `since ${date(freeze.since)}`;
  return item;
}

let lifted = '';

/** Asks for a reason before all freezes of a name are lifted. */
function askLift(name) {
  lifted = name;
  byId('lift-title').replaceChildren('Lift the freeze of ', name === '/' ? 'all locks' : named(name), '?');
  byId('lift-reason').value = '';
  tell(byId('lift').querySelector('.problem'), null);
  byId('lift').showModal();
}

function prepareLift(onLifted) {
  const dialog = byId('lift');
  dialog.querySelector('form').addEventListener('submit', async (event) => {
    event.preventDefault();
    try {
      await call('POST', '/v1/freezes/lift', undefined, { name: lifted, reason: byId('lift-reason').value });
      dialog.close();
      onLifted();
    } catch (error) {
      tell(dialog.querySelector('.problem'), error);
    }
  });
}

/** `onFrozen` is called after a freeze began or was lifted. */
export function prepareFreeze(prefix, onFrozen) {
  prepareLift(onFrozen);
  const dialog = byId('freeze');
  byId('ask-freeze').addEventListener('click', () => {
    byId('freeze-name').value = prefix();
    byId('freeze-reason').value = '';
    tell(dialog.querySelector('.problem'), null);
    dialog.showModal();
  });
  dialog.querySelector('form').addEventListener('submit', async (event) => {
    event.preventDefault();
    const hours = byId('freeze-hours').value;
    const body = {
      name: byId('freeze-name').value,
      owner: byId('freeze-owner').value,
      reason: byId('freeze-reason').value,
      for_ms: hours ? Number(hours) * 3_600_000 : null,
    };
    try {
      await call('POST', '/v1/freezes', undefined, body);
      dialog.close();
      onFrozen();
    } catch (error) {
      tell(dialog.querySelector('.problem'), error);
    }
  });
}
