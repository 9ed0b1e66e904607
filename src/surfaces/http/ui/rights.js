// What the reader may do, by the rights of the access token. The node decides; the page only offers no button in vain.

import { prefixLink } from './address.js';
import { between, named } from './show.js';
import { touches } from './spans.js';

/** The beginnings of the names over which the reader has a right; the empty one stands for all names. */
export function prefixesOf(me, verb) {
  // A cluster without access control tells no rights.
  if (!me?.rights) return [''];
  const own = me.rights.filter((right) => right === verb || right.startsWith(`${verb}:`));
  const prefixes = own.map((right) => right.slice(verb.length + 1));
  return prefixes.includes('') ? [''] : prefixes;
}

/** Whether the reader has a right over a lock, or over all that a freeze covers. */
export const may = (me, verb, name) => prefixesOf(me, verb).some((prefix) => (name === '/' ? '' : name).startsWith(prefix));

const below = (prefixes) => ['below ', between(', ', prefixes.map(prefixLink))];

/** Links to the part of the locks that the reader sees, unless that is all of them. */
export function ownPart(me) {
  const sees = prefixesOf(me, 'inspect');
  if (!sees.length) return 'Your access token lacks the right inspect, so it shows freezes and no locks.';
  return sees[0] && ['Your access token shows locks only ', below(sees), '.'];
}

/** Answers "What may I do now?" */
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
    ownPart(me),
  ]);
}
