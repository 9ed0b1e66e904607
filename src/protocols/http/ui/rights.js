// Derives the user's available actions from the permissions of the access token. The node enforces
// them; the UI only hides buttons that would fail.

import { prefixLink } from './address.js';
import { between, named } from './show.js';
import { touches } from './spans.js';

/** Returns the prefixes for which the user has an action. The empty prefix matches all names. */
export function prefixesOf(me, verb) {
  // A cluster without access control reports no permissions, and allows everything.
  if (!me?.rights) return [''];
  const own = me.rights.filter((right) => right === verb || right.startsWith(`${verb}:`));
  const prefixes = own.map((right) => right.slice(verb.length + 1));
  return prefixes.includes('') ? [''] : prefixes;
}

/** Whether the user has an action on a lock, or on the whole scope of a freeze. */
export const may = (me, verb, name) => prefixesOf(me, verb).some((prefix) => (name === '/' ? '' : name).startsWith(prefix));

const below = (prefixes) => ['below ', between(', ', prefixes.map(prefixLink))];

/** Describes which prefixes the user may inspect. Returns a falsy value if there is no limit. */
export function visibleScope(me) {
  const sees = prefixesOf(me, 'inspect');
  if (!sees.length) return 'Your access token lacks the right inspect, so it shows freezes and no locks.';
  return sees[0] && ['Your access token shows locks only ', below(sees), '.'];
}

/** Builds the "What you may do now" summary. */
export function whatYouMay(me, freezes, isServing) {
  if (!isServing) return 'Only look, until the majority is back.';
  const [takes, forces] = ['acquire', 'force'].map((verb) => prefixesOf(me, verb));
  const frozen = [...new Set(freezes.map((it) => it.name))].filter((name) => takes.some((prefix) => touches(name, prefix)));
  const except = frozen.length > 0 && [', except what is frozen: ', between(', ', frozen.slice(0, 3).map((it) => (it === '/' ? 'all' : named(it))))];
  return between(' ', [
    takes.length > 0 && ['Take ', takes[0] ? ['locks ', below(takes)] : 'any lock', except, frozen.length > 3 && ` and ${frozen.length - 3} more`, '.'],
    forces.length > 0 && ['End the locks and freezes of others', forces[0] && [' ', below(forces)], '.'],
    !takes.length && !forces.length && 'Only look.',
    !forces.length && takes.length > 0 && 'Ending those of others needs the right force.',
    visibleScope(me),
  ]);
}
