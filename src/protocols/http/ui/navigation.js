// The UI's navigation state. It is kept in the URL fragment, which browsers do not send to servers.

import { link } from './dom.js';

const parameters = () => new URLSearchParams(location.hash.slice(1));

/**
 * Returns the view, the prefix, the search words, the state filter, the selected lock, and the
 * column by which the view is sorted. Missing values are empty strings.
 */
export function shown() {
  const given = parameters();
  return Object.fromEntries(['view', 'prefix', 'find', 'state', 'lock', 'sort'].map((name) => [name, given.get(name) ?? '']));
}

/** Returns the current fragment with `changes` applied. An empty value removes a parameter. */
export function address(changes) {
  const changed = parameters();
  for (const [name, value] of Object.entries(changes)) {
    if (value) changed.set(name, value);
    else changed.delete(name);
  }
  return `#${changed}`;
}

/** Returns a link to a view: `usage`, or the empty string for the locks. */
export function viewLink(view, label, isCurrent) {
  const element = link(address({ view, lock: '', sort: '' }), '', label);
  if (isCurrent) element.setAttribute('aria-current', 'page');
  return element;
}

export const lockLink = (lock) => link(address({ lock }), 'name', lock);

export const prefixLink = (prefix) => link(address({ prefix, find: '', lock: '' }), 'name', prefix);
