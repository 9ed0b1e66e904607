// Elements and texts. What clients wrote reaches the page through `append` and `textContent` alone, and stays text.

export const byId = (id) => document.getElementById(id);

/** An element of a class with children; texts among them become text nodes. */
export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

/** A name or text that a client chose. */
export const named = (text) => make('span', 'name', text);

/** Who holds or waits: the owner, the name of the holder, or `name (owner)` if they differ. */
export function who({ owner, metadata }) {
  const name = metadata?.['oarlock.as'];
  return name === undefined || name === owner ? owner : `${name} (${owner})`;
}

/** The metadata of a client without the name of its holder, which `who` shows. */
export const textsOf = ({ metadata }) => Object.entries(metadata ?? {}).filter(([key]) => key !== 'oarlock.as');

const UNITS = [['d', 86_400_000], ['h', 3_600_000], ['min', 60_000], ['s', 1_000]];

/** A duration in its two largest units. */
export function span(ms) {
  const first = UNITS.findIndex(([, unit]) => ms >= unit);
  if (first < 0) return '0 s';
  const parts = UNITS.slice(first, first + 2).map(([name, unit], at) => {
    const count = Math.floor((at === 0 ? ms : ms % UNITS[first][1]) / unit);
    return count > 0 ? `${count} ${name}` : '';
  });
  return parts.filter(Boolean).join(' ');
}

/** Notes when each lease of a lock ends, on the clock of this tab. */
export function stamped(lock) {
  const now = performance.now();
  for (const holder of lock.holders) {
    holder.until = holder.remaining_ms === null ? Infinity : now + holder.remaining_ms;
  }
  return lock;
}

const left = (until) => span(Math.max(0, until - performance.now()));

/** A text that counts down. */
export function countdown(until) {
  if (until === Infinity) return make('span', '', 'no expiry');
  const element = make('span', '', left(until));
  element.dataset.until = until;
  return element;
}

setInterval(() => {
  for (const element of document.querySelectorAll('[data-until]')) {
    const text = left(element.dataset.until);
    if (element.textContent !== text) element.textContent = text;
  }
}, 500);

export const date = (text) => new Date(text).toLocaleString();

export function modeOf(holder) {
  if (holder.mode !== 'permits') return holder.mode;
  return holder.limit ? `${holder.permits} of ${holder.limit} permits` : `${holder.permits} permits`;
}

/** Shows a problem, or hides the element without one. */
export function tell(element, error) {
  element.textContent = error ? error.message : '';
  element.hidden = !error;
}

/** Runs `work` soon after each request, never twice at once, and at most once every `gapMs`. */
export function throttled(work, gapMs) {
  let isWanted = false;
  let isRunning = false;
  let next = 0;
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    while (isWanted) {
      const early = next - performance.now();
      if (early > 0) await new Promise((done) => setTimeout(done, early));
      isWanted = false;
      next = performance.now() + gapMs;
      await work();
    }
    isRunning = false;
  };
}
