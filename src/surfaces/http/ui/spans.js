// The arithmetic of the time line: what stands where, and what is usual. It knows no elements and no node.

// Shorter waits explain no slow deployment.
export const WAIT_MS = 1_000;

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;
const RANGES_MS = [5 * MINUTE_MS, 15 * MINUTE_MS, HOUR_MS, 3 * HOUR_MS, 6 * HOUR_MS, 12 * HOUR_MS, DAY_MS, 3 * DAY_MS, 7 * DAY_MS];
const STEPS_MS = [MINUTE_MS, 5 * MINUTE_MS, 15 * MINUTE_MS, 30 * MINUTE_MS, HOUR_MS, 2 * HOUR_MS, 4 * HOUR_MS, 12 * HOUR_MS, DAY_MS, 2 * DAY_MS];

/** The middle one of some numbers, or null without any. */
export function median(numbers) {
  const sorted = Float64Array.from(numbers).sort();
  return sorted.length ? sorted[Math.floor((sorted.length - 1) / 2)] : null;
}

/** The shortest usual range that reaches back to the earliest time, or the longest one that is allowed. */
export function rangeFor(earliest, now, rangeMaxMs) {
  return RANGES_MS.find((ms) => now - ms <= earliest && ms <= rangeMaxMs) ?? rangeMaxMs;
}

/** Round times between two others, at most so many. `offsetMs` is what the local clock is ahead of UTC. */
export function ticks(from, until, countMax, offsetMs) {
  const step = STEPS_MS.find((ms) => (until - from) / ms <= countMax) ?? 7 * DAY_MS;
  const times = [];
  for (let at = Math.ceil((from + offsetMs) / step) * step - offsetMs; at < until; at += step) times.push(at);
  return times;
}

/**
 * Joins spans that no viewer could tell apart: those that overlap, and neighbours that fit into `slotMs`
 * together. So a picture has at most two for each slot, however many there were. Each span has `from`, `until` and
 * `all`, the items that it stands for.
 */
export function joined(spans, slotMs) {
  const groups = [];
  for (const span of [...spans].sort((a, b) => a.from - b.from)) {
    const last = groups.at(-1);
    // One holder follows another at once, and the clocks of two leaders differ a little.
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

/** The part of each span within a range. `begun` keeps its own beginning. */
export function within(spans, from, until) {
  const inside = spans.filter((span) => span.until > from && span.from < until);
  return inside.map((span) => ({ ...span, begun: span.from, from: Math.max(span.from, from), until: Math.min(span.until, until) }));
}

/** A grant or freeze, which lasts until `now` if it has not ended. The clocks at both ends may be of two leaders. */
export function spanOf(grant, now) {
  const until = grant.until ? Date.parse(grant.until) : now;
  return { name: grant.lock, until, from: grant.until ? until - grant.held_ms : Date.parse(grant.since), isNow: !grant.until, grant };
}

/** Whether a freeze of this name covers a lock. */
const covers = (frozen, lock) => frozen === '/' || frozen === lock || (frozen.endsWith('/') && lock.startsWith(frozen));

/** Whether a freeze keeps new clients from a lock. */
export const stops = ({ name, except = [] }, lock) => covers(name, lock) && !except.some((open) => covers(open, lock));

/** Whether a freeze of this name covers any lock with a prefix. */
export const touches = (frozen, prefix) => covers(frozen, prefix) || frozen.startsWith(prefix);

/** Holds and waits by lock. `holds` are spans of grants, and `present` are locks as they are now. */
export function gathered(holds, present, now) {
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
  for (const lock of present) {
    // The history names a limited number of held grants, and may be older than the lock.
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

/** A lock within a range, with its usual hold, its longest wait and its last hold. */
export function summed(lock, range) {
  const [holds, waits] = [lock.holds, lock.waits].map((spans) => within(spans, range.from, range.until));
  const longest = waits.reduce((worst, wait) => (wait.ms > (worst?.ms ?? 0) ? wait : worst), null);
  const usualMs = median(holds.filter((hold) => !hold.isNow).map((hold) => hold.grant.held_ms));
  const last = holds.reduce((newest, hold) => (hold.until >= (newest?.until ?? 0) ? hold : newest), null);
  return { ...lock, holds, waits, longest, usualMs, last };
}
