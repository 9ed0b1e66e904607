//! Finds the last run of a lock, and its last successful one.
//!
//! A *run* is a grant whose work is over: the grant has ended, or is still held after a failure.
//! The state machine never sees the work itself. It knows only how the grant ended, and whether the
//! client reported a failure.

use core::ops::Bound;

use crate::machine::Machine;
use crate::query::name_range::NameRange;
use crate::state::history::PastGrant;
pub use crate::state::history::RunResult;
use crate::state::lock_table::Lock;
use crate::state::overview_index::RingRuns;
use crate::types::command::{KEPT_KEY, RESULT_KEY};
use crate::types::ids::{LeaseId, LockName, Token};

/// A grant whose work is over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run(pub PastGrant);

impl Run {
    /// Returns how the run has ended.
    pub fn result(&self) -> RunResult {
        self.0.result()
    }

    /// Returns the wall-clock time of its end, in milliseconds since 1970. The state does not store
    /// when the work under a held lock has failed, so that run has the time of its start.
    pub fn wall_ms(&self) -> u64 {
        self.0.run_wall_ms()
    }

    /// Whether only a manual release frees the lock of this run.
    pub(super) fn keeps_lock(&self) -> bool {
        self.0.end.is_none() && self.0.metadata.get(KEPT_KEY).is_some()
    }
}

/// A lock that is in the lock table or in the history.
pub(super) struct KnownLock<'a> {
    pub(super) name: &'a LockName,
    pub(super) in_table: Option<&'a Lock>,
    /// The grant that ended last.
    pub(super) last_ended: Option<&'a PastGrant>,
}

impl<'a> KnownLock<'a> {
    pub(super) fn lock(&self) -> &'a Lock {
        self.in_table.unwrap_or(Lock::free())
    }
}

impl Machine {
    /// Iterates in order over the locks in `names` from `first` on. With `runs`, this includes the
    /// free locks that only the history knows.
    pub(super) fn known_locks<'a>(
        &'a self,
        names: &'a NameRange,
        first: &'a str,
        runs: Option<&'a RingRuns>,
    ) -> impl Iterator<Item = KnownLock<'a>> {
        let history = self.history();
        let mut table = self.locks().range((Bound::Included(first), Bound::Unbounded)).peekable();
        let ring = runs.map(|runs| runs.iter_from(first, history));
        let mut ring = ring.into_iter().flatten().peekable();
        let archive = runs.map(|_| history.archive.iter_from(first));
        let mut archive = archive.into_iter().flatten().peekable();

        core::iter::from_fn(move || {
            let candidates = [
                table.peek().map(|(name, _)| *name),
                ring.peek().map(|(name, _)| *name),
                archive.peek().map(|(name, _)| *name),
            ];
            let name = candidates.into_iter().flatten().min()?;
            let in_table = table.next_if(|(other, _)| *other == name).map(|(_, lock)| lock);
            let in_ring = ring.next_if(|(other, _)| *other == name).map(|(_, grant)| grant);
            let archived = archive.next_if(|(other, _)| *other == name);
            let last_ended = in_ring.or(archived.and_then(|(_, grants)| grants.last()));
            names.contains(name.as_str()).then_some(KnownLock { name, in_table, last_ended })
        })
    }

    /// Returns the run of a holder whose job has failed, or else the grant that ended last.
    pub(super) fn last_run(&self, name: &LockName, lock: &Lock, runs: &RingRuns) -> Option<Run> {
        self.failed_holder(name, lock).or_else(|| self.last_ended(name, runs).cloned().map(Run))
    }

    pub(super) fn last_ended(&self, name: &LockName, runs: &RingRuns) -> Option<&PastGrant> {
        runs.last(name, self.history()).or_else(|| self.history().archive.of(name).last())
    }

    /// Returns the wall-clock time at which the last successful run of a lock ended.
    pub(super) fn last_success_wall_ms(&self, name: &LockName, runs: &RingRuns) -> Option<u64> {
        let in_ring = runs.last_success(name, self.history());
        in_ring.or_else(|| self.history().archive.last_success(name)).map(PastGrant::run_wall_ms)
    }

    /// Returns the effort of [`Self::failed_holder`] that depends on the size of the metadata.
    pub(super) fn failed_holder_cost(&self, name: &LockName, lock: &Lock) -> usize {
        let lease =
            self.holder_that_may_have_failed(name, lock).and_then(|id| self.leases().get(&id));
        lease.map_or(0, |lease| lease.metadata.scan_cost())
    }

    fn holder_that_may_have_failed(&self, name: &LockName, lock: &Lock) -> Option<LeaseId> {
        let (_, first_holder) = self.table().holders(lock).next()?;
        let mut kept = self.table().kept_leases(name, Token(0)..=Token(u64::MAX));
        Some(kept.next().unwrap_or(first_holder))
    }

    /// Returns the run that has failed and still holds this lock, if there is one. Its lease is
    /// kept, or is the persistent lease of a named holder whose command has failed.
    pub(super) fn failed_holder(&self, name: &LockName, lock: &Lock) -> Option<Run> {
        let lease_id = self.holder_that_may_have_failed(name, lock)?;
        let metadata = &self.leases().get(&lease_id)?.metadata;
        metadata.get(RESULT_KEY).or(metadata.get(KEPT_KEY))?;
        self.present_grant(lease_id).map(Run)
    }
}
