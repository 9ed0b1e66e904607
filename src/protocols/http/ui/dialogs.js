// Common dialog handling, and the dialogs for the access token, force release and lock-delay.

import { call, pathOf, useToken } from './node.js';
import { who, whyClosed } from './people.js';
import { byId, fill, fillOrHide, named, sentence } from './show.js';

/** Emits `change` after a dialog has submitted a request, so that the UI can reload its data. */
export const changes = new EventTarget();

/** Resets a dialog, so that nothing remains of its previous use. */
function empty(dialog) {
  const form = dialog.querySelector('form');
  form.reset();
  form.onsubmit = null;
  for (const element of dialog.querySelectorAll('[data-filled]')) fill(element);
  fillOrHide(dialog.querySelector('.problem'));
}

for (const dialog of document.querySelectorAll('dialog')) {
  dialog.querySelector('.cancel').addEventListener('click', () => dialog.close());
  dialog.addEventListener('close', () => dialog.open || empty(dialog));
}

/** Opens a modal dialog. It closes when `submit` succeeds, and shows the error if it fails. */
export function openDialog(id, title, note, submit) {
  const dialog = byId(id);
  const form = dialog.querySelector('form');
  const send = form.querySelector('[type="submit"]');
  empty(dialog);
  fill(dialog.querySelector('h2'), title);
  fillOrHide(dialog.querySelector('.note'), note);
  send.disabled = false;
  const onSubmit = async (event) => {
    event.preventDefault();
    send.disabled = true;
    const problem = await submit().then(() => null, (error) => error);
    changes.dispatchEvent(new Event('change'));
    // The user may have closed the dialog while the request was in flight.
    if (form.onsubmit !== onSubmit) return;
    send.disabled = false;
    if (problem) fillOrHide(dialog.querySelector('.problem'), sentence(problem.message));
    else dialog.close();
  };
  form.onsubmit = onSubmit;
  dialog.showModal();
  // Set the focus explicitly, because a link in the title would get it by default.
  form.querySelector('input, .cancel').focus();
}

/** Prompts for an access token, and calls `onUse` after storing it. */
export function openTokenDialog(isNeeded, onUse) {
  const note = 'The token stays in this tab, and is forgotten when you close it. Leave it empty to sign out.';
  openDialog('token', isNeeded ? 'This cluster needs an access token' : 'Access token', note, async () => {
    useToken(byId('secret').value);
    onUse();
  });
}

/**
 * Confirms a force release. The request carries the holder's fencing token, so it has no effect if
 * another client has acquired the lock in the meantime.
 */
export function openForceDialog(lock, holder) {
  const note = `This does not stop the holder of token ${holder.token}: it may go on working until it notices.`;
  openDialog('force', ['Take ', named(lock), ' from ', who(holder), '?'], note, async () => {
    const query = new URLSearchParams({ token: holder.token, reason: byId('reason').value });
    if (byId('delay').value) query.set('lock_delay_ms', byId('delay').value);
    const { released } = await call('DELETE', `${pathOf('locks', lock)}?${query}`);
    if (!released.length) throw new Error('Nothing was taken: this holder has lost the lock already.');
  });
}

/**
 * Confirms cancelling a lock-delay. The request has no effect if another client has acquired the
 * lock in the meantime.
 */
export function openLockDelayDialog({ lock, last_token: token, grants }) {
  openDialog('open', ['Open ', named(lock), ' at once?'], [whyClosed(grants[0]), '.'], async () => {
    const query = new URLSearchParams({ token, lock_delay_ms: 0, reason: byId('open-reason').value });
    const { why } = await call('DELETE', `${pathOf('locks', lock)}?${query}`);
    if (why?.reopens_in_ms > 0) throw new Error(`Nothing changed: the lock is ${why.text}`);
  });
}
