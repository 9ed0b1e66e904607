// The summary counts above the lock list, and the placeholder for an empty list.

import { address, lockLink } from './address.js';
import { hasToken } from './node.js';
import { who } from './people.js';
import { visibleScope } from './rights.js';
import { button, byId, fillOrHide, link, make, named } from './show.js';
import { number, span } from './words.js';

const figure = (className, value, ...label) => make('li', className, make('b', '', value), ' ', label);

/** Shows the counts of an overview, or hides them for `null`. */
export function showNumbers(overview, freezes, now) {
  const { held, waiting, longest } = overview ?? {};
  const frozen = new Set(freezes.map((it) => it.name)).size;
  fillOrHide(byId('numbers'), overview && [
    figure('', number(held), 'held'),
    figure(waiting ? 'waits' : '', number(waiting), 'waiting'),
    frozen > 0 && figure('frozen', number(frozen), frozen === 1 ? 'freeze' : 'freezes'),
    longest && figure('longest', span(now - longest.from), 'longest wait: ', who(longest), ' for ', lockLink(longest.lock)),
  ]);
}

/** Explains why the list is empty, and what the user can do. */
export function showEmpty({ value: overview, problem }, me, rowCount) {
  fillOrHide(byId('empty'), rowCount === 0 && whyEmpty(overview, problem, me));
}

function whyEmpty(overview, problem, me) {
  const card = (title, ...texts) => [make('h2', '', title), texts.filter(Boolean).map((text) => make('p', '', text))];
  if (problem?.kind === 'unauthenticated') {
    const enter = button('Enter a token…', 'Enter a token', () => byId('sign-in').click());
    const title = hasToken() ? 'Your access token does not work' : 'This cluster needs an access token';
    return card(title, ['An administrator creates one with ', make('code', '', 'oarlock tokens create'), '.'], enter);
  }
  if (problem?.kind === 'forbidden') return card('You may not see these locks', visibleScope(me));
  if (!overview) return null;
  const { prefix, find } = overview;
  if (prefix || find) {
    const title = ['No lock', prefix && [' begins with ', named(prefix)], find && [prefix ? ' and' : '', ' has ', named(`“${find}”`)]];
    const hint = 'The search looks at the names, clients and reasons of locks. A slash at its end makes it the beginning of a name.';
    return card(title, hint, link(address({ prefix: '', find: '' }), '', 'Show all locks'));
  }
  const lock = `${overview.only?.[0] ?? ''}demo`.replace(/[^\w./-]/g, '');
  const command = make('code', 'command', `oarlock run ${lock} --endpoint ${location.host} -- sleep 60`);
  const api = ['Programs use the ', link('/openapi.json', '', 'HTTP API'), '.'];
  return card('No lock is held', 'Take one in a terminal, and it appears here at once:', command, api);
}
