// Who holds or waits, and why: people and jobs by their names, and the links in their texts.

import { between, link, make, named } from './show.js';
import { counted, linkText } from './words.js';

// Punctuation at the end belongs to the sentence.
const LINK = /(https?:\/\/[^\s<>"]*[^\s<>".,;:!?)'])/i;
// The default owner of a command: user, machine and process.
const PROCESS = /^([^@\s]+)@([^@\s:/]+):\d+$/;

/** The address in a text, unless it is none or a click on it could do harm. */
function target(text) {
  try {
    const url = new URL(text);
    // `user@` hides the host, and a call of this node would carry the reader's certificate.
    return url.username || url.password || (url.origin === location.origin && url.pathname !== '/') ? null : url;
  } catch {
    return null;
  }
}

/** A text of a client, in which addresses of http and https are links. */
export function linked(text, build) {
  return named(text.split(LINK).map((part, at) => {
    const url = at % 2 ? target(part) : null;
    if (!url) return part;
    return Object.assign(link(url.href, '', linkText(url, build)), { title: url.href, target: '_blank', rel: 'noopener noreferrer' });
  }));
}

function ownerOf({ owner, metadata }) {
  const [, user, machine] = PROCESS.exec(owner) ?? [];
  return user ? Object.assign(named(`${user} on ${machine}`), { title: owner }) : linked(owner, metadata?.build);
}

/** The name of the holder, if the client has one. A plan has it in a field of its own. */
export const nameOf = (client) => client.as ?? client.metadata?.['oarlock.as'];

/** Who holds or waits: the owner, the name of the holder, or `name (owner)` if they tell different things. */
export function who(client) {
  const name = nameOf(client);
  if (name === undefined || name === client.owner) return ownerOf(client);
  const [, user, machine] = PROCESS.exec(client.owner) ?? [];
  const isSame = user && [user, `${user}@${machine}`].includes(name);
  return isSame ? ownerOf(client) : make('span', '', linked(name), ' (', ownerOf(client), ')');
}

/** `who` as plain text. */
export const whoText = (client) => who(client).textContent;

/** Who holds or waits, with the job if that is not the owner. */
export function whoAndJob(client) {
  const job = client.metadata?.job ?? client.metadata?.url;
  return between(' · ', [who(client), job && job !== client.owner && linked(job, client.metadata.build)]);
}

/** What a client does: its reason, or else its build. */
export function purposeOf({ metadata = {} }) {
  const build = metadata.build ?? metadata['oarlock.build'];
  return metadata.reason || (build && `build ${build}`);
}

export const reasonOf = (client) => purposeOf(client) && linked(purposeOf(client));

/** `: reason`, or nothing. */
export const because = (reason) => reason && [': ', linked(reason)];

/** The holder that keeps a lock after a failure, if one does. */
export const keeperOf = ({ holders }) => holders.find(({ metadata = {} }) => metadata['oarlock.kept']);

/** What nodes and commands note about a client, in words. */
export function marksOf({ metadata = {} }) {
  return [
    metadata['oarlock.kept'] && 'kept after a failure',
    metadata['oarlock.override'] && ['passes freezes', because(metadata['oarlock.override'])],
  ];
}

const TOLD = ['reason', 'oarlock.as', 'oarlock.background', 'oarlock.kept', 'oarlock.max_hold', 'oarlock.override'];

/** The metadata that `who`, `reasonOf` and `marksOf` do not tell. */
export function textsOf({ owner, metadata = {} }) {
  const isTold = ([key, text]) => TOLD.includes(key) || (key === 'job' && text === owner);
  return Object.entries(metadata).filter((entry) => !isTold(entry));
}

/** How a lock is held, unless one client has it alone. */
export function sharing({ holders, holder_count: count }) {
  const [{ mode, limit }] = holders;
  if (mode === 'exclusive') return '';
  if (mode === 'shared') return `shared by ${counted(count, 'client')}`;
  if (holders.length < count) return `${counted(count, 'client')} share ${counted(limit, 'permit')}`;
  return `${holders.reduce((sum, holder) => sum + holder.permits, 0)} of ${counted(holders.at(-1).limit, 'permit')} taken`;
}

const isOver = ({ metadata }) => metadata?.['oarlock.max_hold'] === 'over';

/** Whether a grant ended against the will of its holder. */
export const isLost = (grant) => Boolean(grant.how) && !['released', 'handed-over', 'session-closed'].includes(grant.how) && !isOver(grant);

/** How a grant ended. */
export const howOf = (grant) => (isOver(grant) ? 'ended as agreed' : grant.how.replaceAll('-', ' '));

/** Why a lock is closed, by its last grant if the history has that. */
export function whyClosed(grant) {
  if (!grant?.how) return ['Its last holder may still be at work, or asked for a pause'];
  if (grant.how === 'forced') return ['Taken from ', who(grant), because(grant.reason !== 'unspecified' && grant.reason)];
  return [who(grant), isLost(grant) ? ' lost it, and may still be at work' : ' is done, and others have to keep out for a while'];
}
