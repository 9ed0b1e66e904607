//! Fault coverage: records which planned faults had an effect.
//!
//! A run proves little if its faults hit nothing. A fault counts as triggered ("bit" in the report)
//! only with evidence, such as a delayed or lost packet, a killed process, a slow fsync or a lost
//! unsynced write. The cluster's activity at that moment is recorded too, so that a range of seeds
//! shows which faults coincided with which activities.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use crate::trace::lock;

/// Identifies a planned fault within a run. Ids start at 1; see [`HEALING`].
pub(crate) type FaultId = usize;

/// Pseudo fault for changes that no planned fault caused, such as healing.
pub(crate) const HEALING: FaultId = 0;

/// Cluster activities with which a fault can coincide.
pub(crate) const BUSY: [&str; 4] =
    ["a waiter queued", "an expiry pending", "a renewal in flight", "a snapshot in flight"];

/// Events that must occur somewhere in a range of seeds, besides the faults.
pub(crate) const REACHED: &[&str] = &[
    "a late piece of an old connection",
    "an old request answered again",
    "a request over two nodes at once",
    "a forward that was sent twice",
    "a request repeated by its client",
    "an unsynced write lost",
    "a vote granted",
    "a snapshot installed",
    "a snapshot compared with the log",
    "a restart compared with the log",
    "a lock closed after its holder was lost",
    "a freeze",
    "a freeze overridden",
    "a lock forced",
    "a waiter removed",
    "a lock handed over",
    "a value written",
    "a value read",
    "a session closed",
    "a lease that joined the grant of its holder",
    "a holder that expired after a renewal",
    "a command of a holder lost with a lock-delay",
    "a nested command that joined the enclosing one",
    "a start skipped because its tick had run",
    "a start rejected because its tick had failed",
    "a run that took the tick of the next period",
    "a build superseded",
    "a build granted after a higher one of another pipeline",
    "an older build granted by an override",
    "a build granted after an override",
    "a lock closed after its work was stopped",
    "a failure reported again",
    "a kept lock released by its id",
    "a kept lock released by its name",
    "a kept lock released by force",
    "a marked lock released by its name",
    "a release by name repeated after a later failure",
    "a grant during a grace period",
    "a grace period shortened by a closed connection",
    "a waiter that kept its position in a failover",
    "an upgrade from the previous feature level",
    "a watcher told of a gap",
    "a leader replaced with all else healthy",
    "a member removed",
    "a lease or session that ran out in calm time",
    "a write by name that arrived after its client had disconnected",
    "a write by name that was unread at a close",
    "a write by name that was unread at a reset",
    "a close that never reached its node",
    "a retry that raced with its first copy",
    "a multiplexed connection",
    "a request rejected by a quota",
    "a node marked down by a load balancer",
    "a job that lost its lock",
    "a job that died",
    "a connection that led to another cluster",
    "a job that continued after a suspension",
    "a job with several locks",
    "two jobs that shared a lock",
    "a scheduled run found in the history",
    "a number drawn with WATCH",
    "an increment acknowledged",
    "a canceled job that has cleaned up",
    "a task taken with a blocking command",
    "a job that outlived its JWT",
    "a waiter that got its lock during a partial fault",
    "a lock left behind by an unknown outcome",
    "a client that had lost its access rejected",
    "a subscriber that lost its access",
    "a renewal by a client with one address",
    "a release read back",
    "a grant to a resent acquire",
    "a Redis lock kept through a partial fault",
    "a grant to redis-py",
    "a grant to Spring",
    "a grant to cache.add",
    "a grant to a pipeline",
    "a grant to Redisson",
    "a grant to Symfony",
    "a grant to huey",
    "a grant to Terraform",
    "a grant to lockgate",
    "a grant to Tracker",
    "a grant to curl",
    "a Redis key read back",
    "an unlocked state read back",
    "permissions read back",
    "a freeze read back",
    "a locked state read back",
    "a shared key overwritten",
    "a request timed under ordinary conditions",
    "a poller paused beyond its TTL",
    "a handle used after its release",
    "a release whose reply nobody read",
    "a Redis reply compared with the model",
    "the holders of a lock read",
    "an event watched by the Rust client",
    "a job that handed its lock over",
    "a force release by the Rust client",
    "calls timed beside a hung node",
    "a stale read that missed a write",
    "an entry that the next leader committed",
    "a proposed entry that a snapshot superseded",
    "a truncated entry that was committed",
    "a grant that raced with the copy of a release",
    "a revoked credential sent to a lagging follower",
    "a revocation that arrived in a snapshot",
];

#[derive(Default)]
struct State {
    /// The kind of each planned fault, at index `id - 1`.
    kinds: Vec<&'static str>,
    triggered: BTreeSet<FaultId>,
    met: BTreeSet<(FaultId, usize)>,
    busy: [bool; BUSY.len()],
    renewals: u64,
    reached: BTreeMap<&'static str, u64>,
}

/// The fault coverage of one run. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct FaultCoverage(Arc<Mutex<State>>);

/// Coverage totals: planned and triggered faults by kind, coinciding activities, and reached
/// events.
#[derive(Default, Clone)]
pub(crate) struct Tally {
    pub(crate) kinds: BTreeMap<&'static str, (u64, u64)>,
    pub(crate) met: BTreeMap<(&'static str, usize), u64>,
    pub(crate) reached: BTreeMap<&'static str, u64>,
}

/// A renewal is in flight while this value exists.
pub(crate) struct RenewalGuard(FaultCoverage);

impl Drop for RenewalGuard {
    fn drop(&mut self) {
        lock(&self.0.0).renewals -= 1;
    }
}

impl FaultCoverage {
    pub(crate) fn plan(&self, kind: &'static str) -> FaultId {
        let mut state = lock(&self.0);
        state.kinds.push(kind);
        state.kinds.len()
    }

    /// Records that the fault had an effect now.
    pub(crate) fn mark_triggered(&self, fault: FaultId) {
        if fault == HEALING {
            return;
        }
        let mut state = lock(&self.0);
        state.triggered.insert(fault);
        let busy = [state.busy[0], state.busy[1], state.renewals > 0, state.busy[3]];
        let meets = (0..BUSY.len()).filter(|at| busy[*at]).map(|at| (fault, at));
        state.met.extend(meets);
    }

    /// Records that one of [`REACHED`] happened.
    pub(crate) fn reach(&self, what: &'static str) {
        debug_assert!(REACHED.contains(&what), "{what} is in no list");
        *lock(&self.0).reached.entry(what).or_default() += 1;
    }

    pub(crate) fn renewing(&self) -> RenewalGuard {
        lock(&self.0).renewals += 1;
        RenewalGuard(self.clone())
    }

    /// Sets the current activities. Renewals are tracked separately, by guards.
    pub(crate) fn set_busy(&self, waiter: bool, expiry: bool, snapshot: bool) {
        lock(&self.0).busy = [waiter, expiry, false, snapshot];
    }

    pub(crate) fn tally(&self) -> Tally {
        let state = lock(&self.0);
        let mut tally = Tally { reached: state.reached.clone(), ..Tally::default() };
        for (at, kind) in state.kinds.iter().enumerate() {
            let (planned, triggered) = tally.kinds.entry(*kind).or_default();
            *planned += 1;
            *triggered += u64::from(state.triggered.contains(&(at + 1)));
        }
        for (fault, busy) in &state.met {
            *tally.met.entry((state.kinds[fault - 1], *busy)).or_default() += 1;
        }
        tally
    }
}

impl Tally {
    pub(crate) fn add(&mut self, other: &Self) {
        for (kind, (planned, triggered)) in &other.kinds {
            let sum = self.kinds.entry(*kind).or_default();
            *sum = (sum.0 + planned, sum.1 + triggered);
        }
        for (pair, count) in &other.met {
            *self.met.entry(*pair).or_default() += count;
        }
        for (what, count) in &other.reached {
            *self.reached.entry(*what).or_default() += count;
        }
    }

    /// Formats a table with one row per fault kind, followed by the counts of [`REACHED`].
    pub(crate) fn table(&self) -> String {
        let head = BUSY.map(|busy| format!("{busy:>22}")).concat();
        let mut lines = vec![format!("{:<14}{:>9}{:>9}{head}", "fault", "planned", "bit")];
        for (kind, (planned, triggered)) in &self.kinds {
            let met = |at| self.met.get(&(*kind, at)).copied().unwrap_or(0);
            let met = [0, 1, 2, 3].map(|at| format!("{:>22}", met(at))).concat();
            lines.push(format!("{kind:<14}{planned:>9}{triggered:>9}{met}"));
        }
        for what in REACHED {
            let count = self.reached.get(*what).copied().unwrap_or(0);
            lines.push(format!("{count:>10} times {what}"));
        }
        lines.join("\n")
    }

    /// Lists the fault kinds that were never triggered, and the events that never occurred.
    pub(crate) fn never(&self, kinds: impl Iterator<Item = &'static str>) -> Vec<String> {
        let bit = |kind: &str| self.kinds.get(kind).is_some_and(|(_, triggered)| *triggered > 0);
        let idle = kinds.filter(|kind| !bit(kind)).map(|kind| format!("{kind} never bit"));
        let reached = |what: &&&str| !self.reached.contains_key(**what);
        let missed = REACHED.iter().filter(reached).map(|what| format!("never: {what}"));
        idle.chain(missed).collect()
    }
}
