// The two dialogs: an access token, and the confirmation of a forced release.

import { call, pathOf, useToken } from './node.js';
import { byId, named, tell, who } from './show.js';

for (const button of document.querySelectorAll('dialog .cancel')) {
  button.addEventListener('click', () => button.closest('dialog').close());
}

/** `onUse` is called after the token changed. */
export function prepareToken(onUse) {
  const dialog = byId('token');
  byId('sign-in').addEventListener('click', () => {
    byId('secret').value = '';
    dialog.showModal();
  });
  dialog.querySelector('form').addEventListener('submit', () => {
    useToken(byId('secret').value);
    byId('secret').value = '';
    onUse();
  });
}

let target = null;

/**
 * Asks before the lock is taken from `holder`, or without one before a closed lock is opened. `token` names the grant
 * that is meant: if another client has the lock by then, nothing changes.
 */
export function askForce(lock, holder, token) {
  target = { lock, holder, token };
  const dialog = byId('force');
  const title = holder ? ['Take ', named(lock), ' from ', named(who(holder)), '?'] : ['Open ', named(lock), ' at once?'];
  byId('force-title').replaceChildren(...title);
  byId('force-note').textContent = holder
    ? `This does not stop the holder of token ${holder.token}: it may go on working until it notices.`
    : 'It is closed because its last holder was lost, and may still be at work.';
  dialog.querySelector('[type="submit"]').textContent = holder ? 'Force release' : 'Open';
  byId('reason').value = '';
  byId('delay').value = '';
  byId('delay').parentElement.hidden = !holder;
  tell(dialog.querySelector('.problem'), null);
  dialog.showModal();
  byId('reason').focus();
}

byId('force').querySelector('form').addEventListener('submit', async (event) => {
  event.preventDefault();
  const dialog = byId('force');
  const { lock, holder, token } = target;
  const query = new URLSearchParams(holder ? { token } : { token, lock_delay_ms: '0' });
  query.set('reason', byId('reason').value);
  if (holder && byId('delay').value) query.set('lock_delay_ms', byId('delay').value);
  const submit = dialog.querySelector('[type="submit"]');
  submit.disabled = true;
  try {
    const { released, why } = await call('DELETE', `${pathOf('locks', lock)}?${query}`);
    if (holder && !released.length) throw new Error('Nothing was taken: this holder has lost the lock already.');
    if (!holder && why?.cause === 'lock-delay') throw new Error(`Nothing changed: the lock is ${why.text}.`);
    dialog.close();
  } catch (error) {
    tell(dialog.querySelector('.problem'), error);
  } finally {
    submit.disabled = false;
  }
});
