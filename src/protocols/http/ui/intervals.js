// Interval arithmetic and statistics for timelines. Pure functions, without DOM or API access.

// Shorter waits are not shown, because they do not explain a slow deployment.
export const WAIT_MS = 1_000;

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;
const RANGES_MS = [5 * MINUTE_MS, 15 * MINUTE_MS, HOUR_MS, 3 * HOUR_MS, 6 * HOUR_MS, 12 * HOUR_MS, DAY_MS, 3 * DAY_MS, 7 * DAY_MS];
const STEPS_MS = [MINUTE_MS, 5 * MINUTE_MS, 15 * MINUTE_MS, 30 * MINUTE_MS, HOUR_MS, 2 * HOUR_MS, 4 * HOUR_MS, 12 * HOUR_MS, DAY_MS, 2 * DAY_MS];

/** Returns the lower median, or `null` for an empty list. */
export function median(numbers) {
  const sorted = Float64Array.from(numbers).sort();
  return sorted.length ? sorted[Math.floor((sorted.length - 1) / 2)] : null;
}

/** Returns the shortest standard range that includes `earliest`, but at most `rangeMaxMs`. */
export function rangeFor(earliest, now, rangeMaxMs) {
  return RANGES_MS.find((ms) => now - ms <= earliest && ms <= rangeMaxMs) ?? rangeMaxMs;
}

/**
 * Returns about `countMax` or fewer round times in a range. `offsetMs` is the local time zone's
 * offset from UTC.
 */
export function ticks(from, until, countMax, offsetMs) {
  const step = STEPS_MS.find((ms) => (until - from) / ms <= countMax) ?? 7 * DAY_MS;
  const times = [];
  for (let at = Math.ceil((from + offsetMs) / step) * step - offsetMs; at < until; at += step) times.push(at);
  return times;
}

/**
 * Merges intervals that would be indistinguishable on screen: overlapping ones, and neighbours that
 * together fit into `slotMs`. The result has at most two intervals per slot, however large the
 * input. Each interval has `from`, `until` and `all`, the items that it represents.
 */
export function joined(spans, slotMs) {
  const groups = [];
  for (const span of [...spans].sort((a, b) => a.from - b.from)) {
    const last = groups.at(-1);
    // Tolerate a small overlap: a grant often follows the previous one immediately, and their times
    // may come from the clocks of two leaders.
    const overlaps = last && span.from < last.until - slotMs / 4;
    if (last && (overlaps || span.until - last.from <= slotMs)) {
      last.until = Math.max(last.until, span.until);
      last.all.push(...span.all);
    } else {
      groups.push({ ...span, all: [...span.all] });
    }
  }
  return groups;
}

/** Clips intervals to a range. `begun` keeps the original start. */
export function within(spans, from, until) {
  const inside = spans.filter((span) => span.until > from && span.from < until);
  return inside.map((span) => ({ ...span, begun: span.from, from: Math.max(span.from, from), until: Math.min(span.until, until) }));
}

/**
 * Returns the interval of a grant or freeze, which extends to `now` if it is still active. A
 * finished one is measured back from its end, because its two timestamps may come from different
 * leaders.
 */
export function spanOf(grant, now) {
  const until = grant.until ? Date.parse(grant.until) : now;
  return { name: grant.lock, until, from: grant.until ? until - grant.held_ms : Date.parse(grant.since), isNow: !grant.until, grant };
}

/** Whether the scope `frozen` includes a lock. With `below`, a name includes the locks below it. */
const covers = (frozen, lock, below) =>
  frozen === '/' || frozen === lock || (frozen.endsWith('/') ? lock.startsWith(frozen) : below && lock.startsWith(`${frozen}/`));

/** Whether a freeze blocks a lock, taking its exceptions into account. */
export function blocks({ name, except = [], metadata = {} }, lock) {
  const below = 'oarlock.below' in metadata;
  return covers(name, lock, below) && !except.some((open) => covers(open, lock, below));
}

/** Whether the scope `frozen` may include any lock under `prefix`. */
export const touches = (frozen, prefix) => covers(frozen, prefix, true) || frozen.startsWith(prefix);

/**
 * Groups holds and waits by lock. `holds` are intervals from the history, `present` are the locks'
 * current states, and `givenUp` are the waits that ended without a grant.
 */
export function gathered(holds, present, now, givenUp = []) {
  const locks = new Map();
  const of = (name) => {
    if (!locks.has(name)) locks.set(name, { name, holds: [], waits: [] });
    return locks.get(name);
  };
  for (const hold of holds) {
    const { holds: those, waits } = of(hold.name);
    those.push(hold);
    const ms = hold.grant.waited_ms ?? 0;
    if (ms >= WAIT_MS) waits.push({ from: hold.from - ms, until: hold.from, client: hold.grant, ms });
  }
  for (const wait of givenUp) {
    of(wait.lock).waits.push({ from: Date.parse(wait.since), until: Date.parse(wait.until), client: wait, ms: wait.waited_ms, hasGivenUp: true });
  }
  for (const lock of present) {
    // Prefer the lock's current holders. The history lists a limited number of active grants, and
    // may be older.
    const { holds: those } = of(lock.lock);
    const ended = those.filter((hold) => !hold.isNow);
    const held = lock.holders.filter(({ token }) => !ended.some((hold) => hold.grant.token === token));
    const spanOfHolder = (grant) => ({ name: lock.lock, from: Math.min(grant.from, now - 1), until: now, isNow: true, grant });
    of(lock.lock).holds = [...ended, ...held.map(spanOfHolder)];
    for (const waiter of lock.waiters) {
      of(lock.lock).waits.push({ from: Math.min(waiter.from, now - 1), until: now, client: waiter, ms: now - waiter.from, isNow: true });
    }
  }
  return [...locks.values()];
}

/** Clips a lock's intervals to a range, and adds its median hold time and longest wait. */
export function summarize(lock, range) {
  const [holds, waits] = [lock.holds, lock.waits].map((spans) => within(spans, range.from, range.until));
  const longest = waits.reduce((worst, wait) => (wait.ms > (worst?.ms ?? 0) ? wait : worst), null);
  const usualMs = median(holds.filter((hold) => !hold.isNow).map((hold) => hold.grant.held_ms));
  return { ...lock, holds, waits, longest, usualMs };
}
