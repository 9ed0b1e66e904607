//! The archive keeps the last few grants of each lock after they leave the ring, so that one busy
//! client cannot flush the history of all others.
//!
//! The number of archived locks is limited. When the archive is full, a lock is evicted from the
//! most crowded prefix; see [`PrefixFairMap`]. The ring and the archive together always hold a
//! lock's latest ended grants without a gap.
//!
//! A lock with enough newer grants in the ring needs none in the archive, so a busy lock causes no
//! archive writes.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::prefix_fair_map::PrefixFairMap;
use super::{PastGrant, bytes_of};
use crate::state::dirty_rows::DirtyRows;
use crate::state::row_key::RowKey;
use crate::types::ids::{LockName, Token};
use crate::types::level_rules::Rules;
use crate::types::limits::{ARCHIVED_BYTES_PER_LOCK_MAX, Limits};

/// The archived grants of one lock. Persisted as a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRow {
    /// The highest token of the cluster when the lock entered the archive.
    since: Token,
    /// In the order of their ends.
    grants: Vec<PastGrant>,
}

/// The archived grant history of one lock: its last few grants that were evicted from the
/// cluster-wide ring buffer of past grants.
#[derive(Debug, Clone)]
struct ArchivedLock {
    row: ArchiveRow,
    /// The number of the lock's grants in the ring with tokens above `since`. Counting older ones
    /// would require a scan of the ring.
    in_ring: usize,
}

/// The second tier of the grant history. It retains the last few grants of each lock after they
/// leave the cluster-wide ring buffer, so that a busy lock cannot erase the history of quiet ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Archive {
    locks: PrefixFairMap<ArchivedLock>,
}

impl Archive {
    /// Builds the archive from its rows and the grants in the ring.
    pub(super) fn from_rows<'a>(
        rows: impl IntoIterator<Item = (LockName, ArchiveRow)>,
        ring: impl Iterator<Item = &'a PastGrant>,
    ) -> Self {
        let mut archive = Self::default();
        for (name, row) in rows {
            archive.locks.insert(name, ArchivedLock { row, in_ring: 0 });
        }
        for grant in ring {
            archive.count_in_ring(grant);
        }
        archive
    }

    /// Counts a grant that enters the ring.
    pub(super) fn count_in_ring(&mut self, grant: &PastGrant) {
        if let Some(lock) = self.locks.get_mut(&grant.name)
            && grant.token > lock.row.since
        {
            lock.in_ring = lock.in_ring.saturating_add(1);
        }
    }

    /// Archives or drops a grant that leaves the ring.
    ///
    /// The ring has the latest grants of all locks, and the archive the last few of each lock.
    /// `token_last` is the cluster's highest token, and becomes `since` in a new row.
    pub(super) fn take(
        &mut self,
        grant: PastGrant,
        token_last: Token,
        rules: Rules,
        limits: &Limits,
        dirty: &mut DirtyRows,
    ) {
        // The first archived grant of a lock needs a new row.
        let Some(ArchivedLock { row, in_ring }) = self.locks.get_mut(&grant.name) else {
            return self.add_lock(grant, token_last, limits, dirty);
        };

        // `in_ring` counts only the grants since the lock entered the archive, whose tokens are
        // above `since`.
        if grant.token > row.since {
            *in_ring = in_ring.saturating_sub(1);
        }

        // The ring still has enough newer grants of a busy lock, so this one is dropped. Older ones
        // go too, because the history of a lock must have no gap.
        let is_busy = *in_ring >= limits.archived_per_lock_max;
        if is_busy {
            if !row.grants.is_empty() {
                dirty.changed(RowKey::Archive(grant.name.clone()));
                row.grants = Vec::new();
            }
            return;
        }

        dirty.changed(RowKey::Archive(grant.name.clone()));
        if row.grants.len() >= limits.archived_per_lock_max.max(1) {
            row.grants.remove(0);
        }
        row.grants.push(grant);

        // Older feature levels limit only the number of grants.
        if rules.bounds_history_bytes() {
            while row.grants.len() > 1 && bytes_of(&row.grants) > ARCHIVED_BYTES_PER_LOCK_MAX {
                row.grants.remove(0);
            }
        }
    }

    /// Creates the row for a lock, if the archive has capacity or another lock can be evicted.
    fn add_lock(&mut self, grant: PastGrant, since: Token, limits: &Limits, dirty: &mut DirtyRows) {
        if self.locks.entries().len() >= limits.archived_locks_max {
            // If the new lock would itself be evicted first, its grant is dropped.
            let Some(evicted) = self.locks.evict_for(&grant.name) else { return };
            dirty.deleted(RowKey::Archive(evicted));
        }

        let name = grant.name.clone();
        dirty.created(RowKey::Archive(name.clone()));
        let row = ArchiveRow { since, grants: alloc::vec![grant] };
        self.locks.insert(name, ArchivedLock { row, in_ring: 0 });
    }

    pub(crate) fn row(&self, name: &LockName) -> Option<&ArchiveRow> {
        self.locks.get(name).map(|lock| &lock.row)
    }

    /// The entries of one lock, the oldest end first.
    pub(crate) fn of(&self, name: &LockName) -> &[PastGrant] {
        self.row(name).map_or(&[], |row| &row.grants)
    }

    /// All locks in the order of their names, each with its entries.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&LockName, &[PastGrant])> {
        self.locks.entries().iter().map(|(name, lock)| (name, lock.row.grants.as_slice()))
    }

    /// Whether the archive is within its limits and each grant is stored under its own lock.
    pub(crate) fn is_consistent(&self, limits: &Limits) -> bool {
        if self.locks.entries().len() > limits.archived_locks_max {
            return false;
        }
        self.all().all(|(name, grants)| {
            grants.len() <= limits.archived_per_lock_max.max(1)
                && grants.iter().all(|grant| grant.name == *name)
        })
    }
}
