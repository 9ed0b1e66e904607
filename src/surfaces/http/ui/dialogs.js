// What all dialogs share, and those for an access token and for a forced release.

import { call, pathOf, useToken } from './node.js';
import { who, whyClosed } from './people.js';
import { byId, fill, named, sentence, tell } from './show.js';

/** Tells the page that a dialog has changed something in the cluster. */
export const changes = new EventTarget();

/** Leaves nothing of its last use in a dialog. */
function empty(dialog) {
  const form = dialog.querySelector('form');
  form.reset();
  form.onsubmit = null;
  for (const element of dialog.querySelectorAll('[data-filled]')) fill(element);
  tell(dialog.querySelector('.problem'));
}

for (const dialog of document.querySelectorAll('dialog')) {
  dialog.querySelector('.cancel').addEventListener('click', () => dialog.close());
  dialog.addEventListener('close', () => dialog.open || empty(dialog));
}

/** Opens a dialog with a title and a note. It closes once `submit` has succeeded, and shows why that failed. */
export function ask(id, title, note, submit) {
  const dialog = byId(id);
  const form = dialog.querySelector('form');
  const send = form.querySelector('[type="submit"]');
  empty(dialog);
  fill(dialog.querySelector('h2'), title);
  tell(dialog.querySelector('.note'), note);
  send.disabled = false;
  const onSubmit = async (event) => {
    event.preventDefault();
    send.disabled = true;
    const problem = await submit().then(() => null, (error) => error);
    changes.dispatchEvent(new Event('change'));
    // The user may have closed the dialog meanwhile.
    if (form.onsubmit !== onSubmit) return;
    send.disabled = false;
    if (problem) tell(dialog.querySelector('.problem'), sentence(problem.message));
    else dialog.close();
  };
  form.onsubmit = onSubmit;
  dialog.showModal();
  // A link in the title would get the focus.
  form.querySelector('input, .cancel').focus();
}

/** `onUse` is called after the token changed. */
export function askToken(isNeeded, onUse) {
  const note = 'The token stays in this tab, and is forgotten when you close it. Leave it empty to sign out.';
  ask('token', isNeeded ? 'This cluster needs an access token' : 'Access token', note, async () => {
    useToken(byId('secret').value);
    onUse();
  });
}

/** Asks before a lock is taken from a holder. If another client has the lock by then, nothing changes. */
export function askForce(lock, holder) {
  const note = `This does not stop the holder of token ${holder.token}: it may go on working until it notices.`;
  ask('force', ['Take ', named(lock), ' from ', who(holder), '?'], note, async () => {
    const query = new URLSearchParams({ token: holder.token, reason: byId('reason').value });
    if (byId('delay').value) query.set('lock_delay_ms', byId('delay').value);
    const { released } = await call('DELETE', `${pathOf('locks', lock)}?${query}`);
    if (!released.length) throw new Error('Nothing was taken: this holder has lost the lock already.');
  });
}

/** Asks before a closed lock is opened. If another client has got the lock by then, nothing changes. */
export function askOpen({ lock, last_token: token, grants }) {
  ask('open', ['Open ', named(lock), ' at once?'], [whyClosed(grants[0]), '.'], async () => {
    const query = new URLSearchParams({ token, lock_delay_ms: 0, reason: byId('open-reason').value });
    const { why } = await call('DELETE', `${pathOf('locks', lock)}?${query}`);
    if (why?.reopens_in_ms > 0) throw new Error(`Nothing changed: the lock is ${why.text}`);
  });
}
