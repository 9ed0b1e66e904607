// Calls to the node that served this page. The access token stays in this tab and goes into no address.

const KEY = 'oarlock-access-token';
let token = sessionStorage.getItem(KEY);

/** A refusal of the node, or no answer at all. */
class Refused extends Error {
  constructor(problem) {
    super(problem.detail || problem.title || 'the node gave no reason');
    this.kind = problem.type;
    this.isDenied = ['forbidden', 'unauthenticated'].includes(this.kind);
  }
}

export function hasToken() {
  return token !== null;
}

/** An empty one forgets the token. */
export function useToken(text) {
  token = text.trim() || null;
  if (token) sessionStorage.setItem(KEY, token);
  else sessionStorage.removeItem(KEY);
}

let aheadMs = 0;

/** The time as the node has it. Its `Date` has whole seconds, so a small difference is none. */
export const clusterNow = () => Date.now() + (Math.abs(aheadMs) > 2_000 ? aheadMs : 0);

async function send(method, path, signal, body) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  let response;
  try {
    response = await fetch(path, { method, headers, signal, body, cache: 'no-store', redirect: 'error' });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Refused({ type: 'unreachable', detail: 'This node does not answer.' });
  }
  const date = Date.parse(response.headers.get('Date'));
  if (date) aheadMs = date - Date.now();
  if (response.ok) return response;
  throw new Refused(await response.json().catch(() => ({ title: `status ${response.status}` })));
}

/** `body` becomes the JSON of the request. */
export async function call(method, path, signal, body) {
  return (await send(method, path, signal, body && JSON.stringify(body))).json();
}

/** The time at which so many milliseconds are over; `Infinity` for `null`. */
export const inMs = (ms) => (ms === null ? Infinity : clusterNow() + ms);

/** Adds times to a lock as it was just read, so that its spans can go on counting. */
export function stamped(lock) {
  for (const holder of lock.holders) Object.assign(holder, { from: inMs(-holder.held_ms), end: inMs(holder.remaining_ms) });
  for (const waiter of lock.waiters) waiter.from = inMs(-waiter.waiting_ms);
  const closedMs = lock.reopens_in_ms ?? lock.why?.reopens_in_ms ?? null;
  lock.reopens = closedMs === null ? null : inMs(closedMs);
  return lock;
}

/** The path of a lock in one of the calls that name it last. */
export function pathOf(group, lock) {
  return `/v1/${group}/${lock.split('/').map(encodeURIComponent).join('/')}`;
}

// The node writes at least a comment every 10 s.
const SILENCE_MS = 25_000;

/** Reads the events of `/v1/watch` until the stream ends. Calls `onOpen` once no later event can be missed. */
export async function watch(prefix, signal, onOpen, onEvent) {
  // Some browsers in use lack `AbortSignal.any`.
  const silent = new AbortController();
  if (signal.aborted) silent.abort();
  signal.addEventListener('abort', () => silent.abort(), { once: true, signal: silent.signal });
  const response = await send('GET', `/v1/watch?prefix=${encodeURIComponent(prefix)}`, silent.signal);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  onOpen();
  for (;;) {
    const timer = setTimeout(() => silent.abort(), SILENCE_MS);
    const { done, value } = await reader.read().finally(() => clearTimeout(timer));
    if (done) return;
    const frames = (rest + value).split('\n\n');
    rest = frames.pop();
    for (const frame of frames) {
      const lines = frame.split('\n');
      const field = (name) => lines.find((line) => line.startsWith(`${name}:`))?.slice(name.length + 1).trim();
      const data = field('data');
      if (data) onEvent(field('event'), JSON.parse(data));
    }
  }
}
