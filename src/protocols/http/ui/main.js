// The entry point of the web UI.
//
// The URL fragment selects what is shown (`navigation.js`). Each API resource is a `PolledResource`
// (`polling.js`), which is fetched again when the watch stream reports an event, and every 5 s. The
// UI is rendered only from the latest responses, so clearing them, e.g. after a change of the
// access token, clears the screen.
//
// All reads of locks are stale reads, served from the state of the node that served the UI. They
// put no load on the leader, and they are consistent with the watch stream of the same node. They
// also keep working without a quorum, when operators need the UI most.

import { call, clusterNow, hasToken, watch } from './api.js';
import { showCluster, showOutage } from './cluster.js';
import { changes, openTokenDialog } from './dialogs.js';
import { byId, fill, fillOrHide, named, sentence } from './dom.js';
import { searchOf, timeZone } from './format.js';
import { openFreezeDialog } from './freeze-dialogs.js';
import { readFreezes, showFreezes } from './freezes.js';
import { touches } from './intervals.js';
import { changePage, focusRow, readOverview, showList, toFirstPage, writeRows } from './lock-list.js';
import { drawLock, readLock, wantOlder, writeLock } from './lock-panel.js';
import { address, shown, viewLink } from './navigation.js';
import { permissionLimits, prefixesOf } from './permissions.js';
import { PolledResource, sleep } from './polling.js';
import { readFailedCount, showEmpty, showFilters, showNumbers } from './summary.js';
import { showTooltip } from './timeline-bars.js';
import { readHistory } from './timeline.js';
import { showUsage } from './usage.js';
import { VERSION } from './version.js';
import { showWaits } from './waits.js';

// Renewals produce no events, so the remaining TTLs have to be polled.
const POLL_INTERVAL_MS = 5_000;
const RECONNECT_MS = 1_000;
const BURST_MS = 200;
// Timelines cover hours, so they need not be refreshed for every event.
const TIMELINE_REFRESH_MS = 2_000;
// The count of failed jobs takes a second request, and is less urgent than the list.
const FAILED_REFRESH_MS = 2_000;

const resource = (read, gapMs = BURST_MS) => new PolledResource(read, gapMs, drawSoon);
const pastOf = (key) => async (signal, earlier) => {
  const value = shown()[key];
  return key === 'lock' && !value ? null : readHistory(`${key}=${encodeURIComponent(value)}`, signal, earlier);
};

const overview = resource(readOverview);
const failedCount = resource(readFailedCount, FAILED_REFRESH_MS);
const frozen = resource(readFreezes);
const me = resource((signal) => call('GET', '/v1/whoami?consistency=stale', signal));
const cluster = resource((signal) => call('GET', '/v1/cluster', signal));
const past = resource(pastOf('prefix'), TIMELINE_REFRESH_MS);
const lock = resource(readLock);
const lockPast = resource(pastOf('lock'), TIMELINE_REFRESH_MS);
// Each fetch queries all nodes, so it is made only while the view is visible.
const usage = resource(async (signal) => (isUsageShown() && !document.hidden ? call('GET', '/v1/usage?consistency=stale', signal) : null));
const resources = [overview, failedCount, frozen, me, cluster, past, lock, lockPast, usage];

/** Whether the usage view is selected and exists. Without access control, there are no identities. */
const isUsageShown = () => shown().view === 'usage' && me.value?.name !== null && !me.problem?.isDenied;

let routed = {};
let stream = null;
let isLive = false;
let isDrawDue = false;
let hasPromptedForToken = false;
let rowCount = 0;

/** Schedules one redraw for all responses that arrive within an animation frame. */
function drawSoon() {
  if (isDrawDue) return;
  isDrawDue = true;
  requestAnimationFrame(() => {
    isDrawDue = false;
    draw();
  });
}

function draw() {
  showView();
  // Update the lock panel first. It narrows the list, whose bars depend on the final width.
  writeLock(lock, lockPast.value, me.value);
  rowCount = showList(overview.value, past.value, frozen.value?.freezes ?? []);
  drawLock(lock.value, lockPast.value);
  write();
  if (me.problem?.kind === 'unauthenticated' && !hasToken() && !hasPromptedForToken) {
    hasPromptedForToken = true;
    signIn();
  }
}

/** Shows either the locks or the usage, and the links that switch between them. */
function showView() {
  const isUsage = isUsageShown();
  fillOrHide(byId('views'), me.value?.name && [viewLink('', 'Locks', !isUsage), viewLink('usage', 'Usage', isUsage)]);
  for (const id of ['overview', 'columns']) byId(id).hidden = isUsage;
  byId('usage').hidden = !isUsage;
  showUsage(isUsage ? usage.value : null);
  document.title = `${isUsage ? 'Usage' : 'Locks'} · oarlock`;
}

const isServing = () => cluster.value?.ready !== false;

/** Updates all text outside the list rows and the lock panel. */
function write() {
  const now = clusterNow();
  const { prefix } = shown();
  const [freezes, plans] = ['freezes', 'plans'].map((key) => frozen.value?.[key].filter((it) => touches(it.name, prefix)) ?? []);
  const isUnreachable = overview.problem?.kind === 'unreachable';
  showOutage(cluster.value, isUnreachable);
  showProblem();
  showFreezes(freezes, plans, me.value, now);
  showWaits(past.value?.waits ?? [], now);
  showNumbers(overview.value, failedCount.value, now);
  showFilters(overview.value, rowCount);
  showEmpty(overview, me.value, rowCount);
  showCluster(cluster.value);
  fillOrHide(byId('permissions'), me.value && permissionLimits(me.value));
  fill(byId('zone'), `Times in ${timeZone()}`);
  // Without access control, there is nothing to sign in to.
  byId('sign-in').hidden = !hasToken() && !me.value?.name && !me.problem?.isDenied;
  fill(byId('sign-in'), me.value?.name ? named(me.value.name) : 'Sign in');
  byId('sign-in').setAttribute('aria-label', me.value?.name ? `${me.value.name}: sign out or change the access token` : 'Sign in with an access token');
  byId('new-freeze').hidden = Boolean(me.problem?.isDenied) || !prefixesOf(me.value, 'acquire').length;
  fillOrHide(byId('status'), !overview.problem?.isDenied && (!isLive ? 'Disconnected' : isServing() ? 'Live' : 'No quorum'));
  byId('status').classList.toggle('live', isLive && isServing());
  // This comes last, because rendering a button enables it.
  for (const action of document.querySelectorAll('.action')) action.disabled = isUnreachable || !isServing();
}

/** Shows the first error that is not already displayed elsewhere. */
function showProblem() {
  const shownElsewhere = ['unreachable', 'forbidden', !hasToken() && 'unauthenticated'];
  const isUnreported = ({ problem }) => problem && !shownElsewhere.includes(problem.kind);
  const failed = [overview, failedCount, frozen, me, cluster, past, usage].find(isUnreported);
  // Report this explicitly, because missing banners would suggest that nothing is frozen.
  const lacksFreezes = frozen.problem && !frozen.problem.isDenied && frozen.problem.kind !== 'unreachable';
  fillOrHide(byId('problem'), lacksFreezes && 'Freezes could not be loaded. ', failed && sentence(failed.problem.message));
}

function readAll() {
  for (const it of resources) it.refresh();
}

function onEvent(kind, event) {
  if (kind === 'gap') readAll();
  if (!event.lock) return;
  const isFreeze = kind === 'frozen' || kind === 'thawed';
  if (isFreeze) frozen.refresh();
  overview.refresh();
  failedCount.refresh();
  past.refresh();
  if (!isFreeze && event.lock !== routed.lock) return;
  lock.refresh();
  lockPast.refresh();
}

/**
 * Follows the watch stream, reconnecting as needed, until the next call replaces it. Hidden tabs
 * close their stream, because browsers limit the connections per host.
 */
async function follow() {
  stream?.abort();
  if (document.hidden) return;
  stream = new AbortController();
  const { signal } = stream;
  // Events may have been missed while disconnected, so fetch everything again.
  const onOpen = () => {
    isLive = true;
    readAll();
  };
  while (!signal.aborted) {
    const problem = await watch(shown().prefix, signal, onOpen, onEvent).then(() => null, (error) => error);
    if (signal.aborted) return;
    isLive = false;
    readAll();
    // Do not retry a permission error. A change of the prefix or token restarts the stream.
    if (problem?.isDenied) return;
    await sleep(RECONNECT_MS);
  }
}

/** Updates the UI to match the URL fragment. */
function route() {
  const [before, now] = [routed, shown()];
  routed = now;
  if (document.activeElement !== byId('find')) byId('find').value = `${now.prefix} ${now.find}`.trim();
  if (['prefix', 'find', 'state', 'sort'].some((name) => now[name] !== before[name])) {
    toFirstPage();
    overview.restart();
  }
  if (now.prefix !== before.prefix) {
    failedCount.reset();
    past.reset();
    follow();
  }
  if (now.view !== before.view) usage.reset();
  drawSoon();
  if (now.lock === before.lock) return;
  lock.reset();
  lockPast.reset();
  draw();
  if (now.lock) byId('lock-title').focus();
  else if (before.lock) focusRow(before.lock);
}

function signIn() {
  const hadToken = hasToken() && Boolean(me.value);
  openTokenDialog(me.problem?.kind === 'unauthenticated', () => {
    // Clear the fragment, which may contain names that only the previous token could see.
    if (hadToken) history.replaceState(null, '', location.pathname);
    showTooltip(null);
    isLive = false;
    for (const it of resources) it.reset();
    routed = {};
    route();
  });
}

let typing = null;
byId('filter').addEventListener('submit', (event) => event.preventDefault());
byId('filter').addEventListener('input', () => {
  clearTimeout(typing);
  typing = setTimeout(() => {
    history.replaceState(null, '', address({ ...searchOf(byId('find').value), view: '', ...(routed.view && { sort: '' }) }));
    route();
  }, BURST_MS);
});

const onClick = (id, act) => byId(id).addEventListener('click', act);
const closeLock = () => location.assign(address({ lock: '' }));
const turnPage = (step) => () => {
  changePage(step, overview.value);
  overview.restart();
  byId('locks').scrollIntoView();
};

onClick('sign-in', signIn);
onClick('new-freeze', () => openFreezeDialog(routed.lock || routed.prefix, me.value));
onClick('close', closeLock);
onClick('back', turnPage(-1));
onClick('more', turnPage(1));
onClick('older', () => {
  wantOlder();
  lock.restart();
});
byId('range').addEventListener('change', draw);
changes.addEventListener('change', readAll);
document.addEventListener('keydown', (event) => {
  if (document.querySelector('dialog[open]')) return;
  if (event.key === 'Escape' && byId('cluster').open) byId('cluster').open = false;
  else if (event.key === 'Escape' && routed.lock) closeLock();
  if (event.key === '/' && !event.target.matches('input')) {
    event.preventDefault();
    byId('find').focus();
  }
});
document.addEventListener('visibilitychange', follow);
addEventListener('hashchange', route);
addEventListener('resize', drawSoon);
// The back-forward cache may restore a page that was rendered with a previous token.
addEventListener('pageshow', (event) => event.persisted && location.reload());
setInterval(() => document.hidden || readAll(), POLL_INTERVAL_MS);
setInterval(() => {
  if (document.hidden) return;
  writeRows();
  writeLock(lock, lockPast.value, me.value);
  write();
}, 1_000);
fill(byId('version'), `v${VERSION}`);
for (const it of [frozen, me, cluster]) it.refresh();
route();
