// What is shown stands after the `#` of the address, which browsers send to no server.

import { link } from './show.js';

const parameters = () => new URLSearchParams(location.hash.slice(1));

/** The prefix, the words to find and the open lock; each is empty if the address lacks it. */
export function shown() {
  const [prefix, find, lock] = ['prefix', 'find', 'lock'].map((name) => parameters().get(name) ?? '');
  return { prefix, find, lock };
}

/** The present address with some changes. */
export function address(changes) {
  const changed = parameters();
  for (const [name, value] of Object.entries(changes)) {
    if (value) changed.set(name, value);
    else changed.delete(name);
  }
  return `#${changed}`;
}

export const lockLink = (lock) => link(address({ lock }), 'name', lock);

export const prefixLink = (prefix) => link(address({ prefix, find: '', lock: '' }), 'name', prefix);
