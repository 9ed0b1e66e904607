//! The archive keeps grants after they leave the ring, so that one busy client cannot flush the
//! history of all others.
//!
//! It keeps the last runs of as many locks as fit into its limit on bytes, and the details of a small
//! number of them; see [`ArchivedLock`]. At either limit, the largest prefix loses its oldest lock, or
//! the details of that lock; see [`NameTree`].
//!
//! Each change of the archive costs a write of a row, which would slow down the busiest clients by
//! about a fifth. Two rules avoid those writes:
//!
//! - A lock with enough newer grants in the ring needs none in the archive.
//! - In a *burst*, the oldest lock of a prefix ended less than ten minutes ago. A new lock would
//!   replace an almost equally recent one, and would soon be replaced too, so it is dropped. The last
//!   locks of the burst are still in the ring when it ends. They are archived as usual if they leave
//!   the ring after that time, or to make room for the grants of another first segment.
//!
//! The archive has capacity for more than ten times 10,000 jobs, because all jobs may share one
//! prefix, and each flooded prefix beside it gets an equal share. The size of a prefix is its
//! number of locks, and only a lock above 1 KiB counts more. By bytes, a job with two runs and
//! their metadata would count three times as much as a name that is used once.

use super::PastGrant;
use super::archived_lock::{ArchiveRow, ArchivedLock};
use super::name_filter::NameFilter;
use super::name_tree::{NameTree, Rank, ends_segment};
use crate::collections::slab::SlotId;
use crate::state::dirty_rows::DirtyRows;
use crate::types::ids::{LockName, Token};
use crate::types::level_rules::Rules;
use crate::types::limits::{ARCHIVED_BYTES_PER_LOCK_MAX, Limits};

/// How long a lock in the archive counts as recent. Evictions depend on this number.
///
/// A burst that goes on replaces each of its locks once in this time. For a full archive, that takes
/// about two seconds of a node's CPU time.
const BURST_MS: u64 = 600_000;

/// The grants that have left the ring, by lock.
#[derive(Debug, Clone, Default)]
pub(crate) struct Archive {
    locks: NameTree<ArchivedLock>,
    /// The names in `locks`.
    filter: NameFilter,
    /// The locks that have details.
    detailed: NameTree<()>,
    /// The sum of [`ArchivedLock::bytes`].
    bytes: usize,
}

/// The state of the cluster at the time when grants leave the ring.
#[derive(Clone, Copy)]
pub(super) struct ArchiveContext<'a> {
    /// The grant that has just ended, and is about to enter the ring.
    pub(super) entering: &'a PastGrant,
    /// The cluster's highest token.
    pub(super) token_last: Token,
    pub(super) rules: Rules,
    pub(super) limits: &'a Limits,
}

impl Archive {
    /// Builds the archive from its rows and the grants in the ring.
    pub(super) fn from_rows<'a>(
        rows: impl IntoIterator<Item = (LockName, ArchiveRow)>,
        ring: impl Iterator<Item = &'a PastGrant>,
    ) -> Self {
        let mut archive = Self::default();
        for (name, row) in rows {
            archive.insert(name, ArchivedLock::from_row(row));
        }
        for grant in ring {
            archive.count_entering_ring(grant);
        }
        archive
    }

    pub(super) fn count_entering_ring(&mut self, grant: &PastGrant) {
        if let Some(lock) = self.get_mut(&grant.name) {
            lock.count_entering_ring(grant);
        }
    }

    /// Archives or drops a grant that leaves the ring. Calls `on_evict` for each lock that it displaces.
    pub(super) fn take(
        &mut self,
        grant: PastGrant,
        context: ArchiveContext<'_>,
        dirty: &mut DirtyRows,
        on_evict: &mut impl FnMut(&LockName),
    ) {
        if !context.rules.archives_last_runs() {
            return self.take_below_level_9(grant, context, dirty, on_evict);
        }

        if let Some(lock) = self.get_mut(&grant.name) {
            let is_success = grant.is_success();
            lock.count_leaving_ring(&grant, is_success);
            // Most grants are those of busy locks, for which nothing changes.
            if !lock.is_entirely_in_ring(context.limits.archived_per_lock_max) {
                self.add_grant(grant, is_success, context, dirty);
            }
        } else {
            self.add_lock(grant, context, dirty);
        }

        while self.detailed.len() > context.limits.detailed_locks_max
            && let Some(victim) = self.detailed.victim().cloned()
        {
            self.change(&victim, dirty, |lock| lock.trim_details(0));
        }
        while self.bytes > context.limits.archived_bytes_max
            && let Some(victim) = self.locks.victim().cloned()
        {
            self.evict(&victim, dirty);
            on_evict(&victim);
        }
    }

    fn add_lock(&mut self, grant: PastGrant, context: ArchiveContext<'_>, dirty: &mut DirtyRows) {
        // Only a plain name is dropped. Any other may be the first of a new prefix, which would then
        // never get a share of its own.
        let is_full = self.bytes.saturating_add(ArchivedLock::bytes_with_only(&grant))
            > context.limits.archived_bytes_max;
        if is_full
            && let Some(rival) = self.locks.rival_of(&grant.name)
            && rival.is_plain
            && is_burst(&grant.name, rival.value.grants(), context.entering)
        {
            return;
        }

        self.create(grant, context.token_last, dirty);
    }

    /// Adds a grant of a lock that is in the archive.
    fn add_grant(
        &mut self,
        grant: PastGrant,
        is_success: bool,
        context: ArchiveContext<'_>,
        dirty: &mut DirtyRows,
    ) {
        let name = grant.name.clone();
        let Some(lock) = self.locks.get(&name) else { return };
        let grants_max = self.grants_max(&name, lock, context);
        if !lock.has_in_ring(grants_max) {
            self.change(&name, dirty, |lock| {
                lock.push(grant, is_success);
                lock.trim_details(grants_max);
            });
        } else if lock.has_success_in_ring() {
            if !lock.grants().is_empty() {
                self.change(&name, dirty, ArchivedLock::clear);
            }
        } else if is_success || !lock.has_only_success() {
            // The ring has only failures, so the archive still has to keep the last success.
            self.change(&name, dirty, |lock| {
                lock.push(grant, is_success);
                lock.keep_only_success();
            });
        }
    }

    /// Returns how many of its latest grants a lock keeps. In a burst, it gets no place for details.
    fn grants_max(
        &self,
        name: &LockName,
        lock: &ArchivedLock,
        context: ArchiveContext<'_>,
    ) -> usize {
        let limits = context.limits;
        let is_full = self.detailed.len() >= limits.detailed_locks_max;
        if is_full
            && !lock.has_details()
            && let Some(rival) = self.detailed.rival_of(name)
            && is_burst(name, self.of(rival.name), context.entering)
        {
            return 1;
        }
        limits.archived_per_lock_max
    }

    /// Keeps the last few grants of `detailed_locks_max` locks, whether they have succeeded or not.
    fn take_below_level_9(
        &mut self,
        grant: PastGrant,
        context: ArchiveContext<'_>,
        dirty: &mut DirtyRows,
        on_evict: &mut impl FnMut(&LockName),
    ) {
        let ArchiveContext { token_last, rules, limits, .. } = context;
        let name = grant.name.clone();
        let Some(lock) = self.get_mut(&name) else {
            if self.locks.len() >= limits.detailed_locks_max {
                let Some(victim) = self.locks.victim_by_bits(&name).cloned() else { return };
                self.evict(&victim, dirty);
                on_evict(&victim);
            }
            return self.create(grant, token_last, dirty);
        };

        let is_success = grant.is_success();
        lock.count_leaving_ring(&grant, is_success);
        if !lock.has_in_ring(limits.archived_per_lock_max) {
            let bytes_max =
                if rules.bounds_history_bytes() { ARCHIVED_BYTES_PER_LOCK_MAX } else { usize::MAX };
            self.change(&name, dirty, |lock| {
                lock.push(grant, is_success);
                lock.trim_oldest(limits.archived_per_lock_max, bytes_max);
            });
        } else if !lock.grants().is_empty() {
            self.change(&name, dirty, ArchivedLock::clear);
        }
    }

    /// Finds a lock that may well be missing.
    fn get_mut(&mut self, name: &LockName) -> Option<&mut ArchivedLock> {
        if !self.filter.may_contain(name) {
            return None;
        }
        self.locks.at_mut(self.locks.find(name)?)
    }

    /// Adds a new lock with this grant.
    fn create(&mut self, grant: PastGrant, token_last: Token, dirty: &mut DirtyRows) {
        let name = grant.name.clone();
        let slot_id = self.insert(name.clone(), ArchivedLock::new(token_last, grant));
        dirty.archive.created(slot_id, &name);
    }

    fn insert(&mut self, name: LockName, lock: ArchivedLock) -> SlotId {
        self.filter.insert(&name);
        self.bytes = self.bytes.saturating_add(lock.bytes());
        if lock.has_details() {
            self.detailed.insert(name.clone(), Rank { size: 1, ..lock.rank() }, ());
        }
        self.locks.insert(name, lock.rank(), lock)
    }

    /// Changes the row of a lock, and updates everything that depends on it.
    fn change(
        &mut self,
        name: &LockName,
        dirty: &mut DirtyRows,
        change_row: impl FnOnce(&mut ArchivedLock),
    ) {
        let Some(slot_id) = self.locks.find(name) else { return };
        let Some(lock) = self.locks.at_mut(slot_id) else { return };
        let had_details = lock.has_details();
        self.bytes = self.bytes.saturating_sub(lock.bytes());
        change_row(lock);
        self.bytes = self.bytes.saturating_add(lock.bytes());

        let rank = lock.rank();
        match (had_details, lock.has_details()) {
            (false, false) => {}
            (false, true) => _ = self.detailed.insert(name.clone(), Rank { size: 1, ..rank }, ()),
            (true, true) => self.detailed.set_rank(name, Rank { size: 1, ..rank }),
            (true, false) => _ = self.detailed.remove(name),
        }
        self.locks.set_rank(name, rank);
        dirty.archive.changed(slot_id, name);
    }

    fn evict(&mut self, name: &LockName, dirty: &mut DirtyRows) {
        let Some((slot_id, lock)) = self.locks.remove(name) else { return };
        self.filter.remove(name);
        self.bytes = self.bytes.saturating_sub(lock.bytes());
        if lock.has_details() {
            self.detailed.remove(name);
        }
        dirty.archive.deleted(slot_id, name);
    }

    /// Returns the slot of a lock.
    pub(crate) fn find(&self, name: &LockName) -> Option<SlotId> {
        self.locks.find(name)
    }

    pub(crate) fn row_at(&self, slot_id: SlotId) -> Option<&ArchiveRow> {
        self.locks.at(slot_id).map(ArchivedLock::row)
    }

    /// The entries of one lock, the oldest end first.
    pub(crate) fn of(&self, name: &LockName) -> &[PastGrant] {
        self.locks.get(name).map_or(&[], ArchivedLock::grants)
    }

    pub(crate) fn last_success(&self, name: &LockName) -> Option<&PastGrant> {
        self.locks.get(name)?.last_success()
    }

    /// Iterates in order over the locks whose names are not below `first`, each with its entries.
    pub(crate) fn iter_from(
        &self,
        first: &str,
    ) -> impl Iterator<Item = (&LockName, &[PastGrant])> + use<'_> {
        self.locks.iter_from(first).map(|(name, lock)| (name, lock.grants()))
    }

    /// Whether the archive is within its limits, its counters are right, and each grant is stored
    /// under its own lock.
    pub(crate) fn is_consistent(&self, rules: Rules, limits: &Limits) -> bool {
        let locks = || self.locks.iter_from("");
        let bytes: usize = locks().map(|(_, lock)| lock.bytes()).sum();
        let detailed = locks().filter(|(_, lock)| lock.has_details()).map(|(name, _)| name);
        if bytes != self.bytes || !detailed.eq(self.detailed.iter_from("").map(|(name, ())| name)) {
            return false;
        }

        let limited_len =
            if rules.archives_last_runs() { self.detailed.len() } else { self.locks.len() };
        limited_len <= limits.detailed_locks_max
            && locks().all(|(name, lock)| {
                self.filter.may_contain(name)
                    && lock.grants().len() <= limits.archived_per_lock_max.max(2)
                    && lock.grants().iter().all(|grant| grant.name == *name)
            })
    }
}

/// Whether the last grant of a lock's rival is recent, and the lock's first segment is still in use.
fn is_burst(name: &LockName, rival_grants: &[PastGrant], entering: &PastGrant) -> bool {
    let Some(rival_end) = rival_grants.last().and_then(|last| last.end.as_ref()) else {
        return false;
    };
    let is_recent =
        entering.end.as_ref().is_some_and(|now| now.wall_ms.abs_diff(rival_end.wall_ms) < BURST_MS);
    is_recent && first_segment(name) == first_segment(&entering.name)
}

/// Returns the text up to the first slash, or `None` if the name has no slash.
fn first_segment(name: &LockName) -> Option<&str> {
    let len = name.as_str().bytes().position(ends_segment)?;
    name.as_str().get(..=len)
}
