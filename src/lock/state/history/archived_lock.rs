//! What the archive keeps about one lock.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::name_tree::Rank;
use super::{PastGrant, bytes_of};
use crate::types::ids::Token;
use crate::types::limits::ARCHIVED_BYTES_PER_LOCK_MAX;

/// What a lock counts towards the archive's limit on bytes, apart from its grants. Evictions depend
/// on this number.
const FIXED_BYTES_PER_LOCK: usize = 192;
/// In the size of its prefix, a lock counts once for each started multiple of these bytes. Ordinary
/// locks thus count alike, and a few large ones cannot displace many small ones.
const BYTES_PER_UNIT_OF_SIZE: usize = 1_024;

/// The archived grants of one lock. Persisted as a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRow {
    /// The highest token of the cluster when the lock entered the archive.
    since: Token,
    /// In the order of their ends.
    grants: Vec<PastGrant>,
}

/// A row, and what can be derived from it and from the ring.
///
/// The last grant and the last successful one are the lock's *last runs*. Its other grants are
/// *details*.
#[derive(Debug, Clone)]
pub(super) struct ArchivedLock {
    row: ArchiveRow,
    /// The index of the last successful grant.
    success: Option<usize>,
    /// The number of the lock's grants in the ring with tokens above `since`. Counting older ones
    /// would require a scan of the ring.
    in_ring: u32,
    /// How many of those have succeeded.
    successes_in_ring: u32,
}

impl ArchivedLock {
    pub(super) fn new(since: Token, grant: PastGrant) -> Self {
        Self::from_row(ArchiveRow { since, grants: alloc::vec![grant] })
    }

    pub(super) fn from_row(row: ArchiveRow) -> Self {
        let success = row.grants.iter().rposition(PastGrant::is_success);
        Self { row, success, in_ring: 0, successes_in_ring: 0 }
    }

    pub(super) fn row(&self) -> &ArchiveRow {
        &self.row
    }

    pub(super) fn grants(&self) -> &[PastGrant] {
        &self.row.grants
    }

    pub(super) fn last_success(&self) -> Option<&PastGrant> {
        self.grants().get(self.success?)
    }

    pub(super) fn count_entering_ring(&mut self, grant: &PastGrant) {
        if grant.token > self.row.since {
            self.in_ring = self.in_ring.saturating_add(1);
            self.successes_in_ring =
                self.successes_in_ring.saturating_add(grant.is_success().into());
        }
    }

    pub(super) fn count_leaving_ring(&mut self, grant: &PastGrant, is_success: bool) {
        if grant.token > self.row.since {
            self.in_ring = self.in_ring.saturating_sub(1);
            self.successes_in_ring = self.successes_in_ring.saturating_sub(is_success.into());
        }
    }

    /// Whether the ring has at least this many newer grants of the lock.
    pub(super) fn has_in_ring(&self, count: usize) -> bool {
        usize::try_from(self.in_ring).is_ok_and(|in_ring| in_ring >= count)
    }

    pub(super) fn has_success_in_ring(&self) -> bool {
        self.successes_in_ring > 0
    }

    /// Whether the row is empty, and can stay so, because the ring has all that the lock would keep.
    pub(super) fn is_entirely_in_ring(&self, grants_max: usize) -> bool {
        self.grants().is_empty() && self.has_in_ring(grants_max) && self.has_success_in_ring()
    }

    pub(super) fn has_details(&self) -> bool {
        self.grants().len() > self.last_runs().count()
    }

    pub(super) fn has_only_success(&self) -> bool {
        self.grants().len() == usize::from(self.success.is_some())
    }

    /// Returns what the lock counts towards the archive's limit on bytes. Details have their own
    /// limits.
    pub(super) fn bytes(&self) -> usize {
        let grant_bytes: usize = self.last_runs().map(PastGrant::bytes).sum();
        grant_bytes.saturating_add(FIXED_BYTES_PER_LOCK)
    }

    /// Returns [`Self::bytes`] of a new lock with this grant.
    pub(super) fn bytes_with_only(grant: &PastGrant) -> usize {
        grant.bytes().saturating_add(FIXED_BYTES_PER_LOCK)
    }

    pub(super) fn rank(&self) -> Rank {
        let size = self.bytes().div_ceil(BYTES_PER_UNIT_OF_SIZE);
        let age = self.grants().last().map_or(self.row.since, |grant| grant.token);
        Rank { size: u32::try_from(size).unwrap_or(u32::MAX), age }
    }

    pub(super) fn push(&mut self, grant: PastGrant, is_success: bool) {
        if is_success {
            self.success = Some(self.grants().len());
        }
        // Most locks have one or two grants, and a `Vec` would grow to four.
        self.row.grants.reserve_exact(1);
        self.row.grants.push(grant);
    }

    /// Removes the oldest grants until the row is within these limits, or only the last one is left.
    pub(super) fn trim_oldest(&mut self, grants_max: usize, bytes_max: usize) {
        while self.grants().len() > 1 && self.exceeds(grants_max, bytes_max) {
            self.remove(0);
        }
    }

    /// Removes the oldest details until the row is within its limits, or has no details.
    pub(super) fn trim_details(&mut self, grants_max: usize) {
        while self.has_details() && self.exceeds(grants_max, ARCHIVED_BYTES_PER_LOCK_MAX) {
            self.remove(usize::from(self.success == Some(0)));
        }
        self.row.grants.shrink_to_fit();
    }

    pub(super) fn keep_only_success(&mut self) {
        let success = self.success.map(|index| self.row.grants.swap_remove(index));
        self.success = success.is_some().then_some(0);
        self.row.grants = success.into_iter().collect();
    }

    pub(super) fn clear(&mut self) {
        self.success = None;
        self.row.grants = Vec::new();
    }

    fn last_runs(&self) -> impl Iterator<Item = &PastGrant> {
        let (last, earlier) = self.grants().split_last().unzip();
        let earlier_success = self.success.and_then(|index| earlier?.get(index));
        earlier_success.into_iter().chain(last)
    }

    fn exceeds(&self, grants_max: usize, bytes_max: usize) -> bool {
        self.grants().len() > grants_max || bytes_of(self.grants()) > bytes_max
    }

    /// Removes the oldest grant, or a detail.
    fn remove(&mut self, index: usize) {
        self.row.grants.remove(index);
        self.success = match self.success {
            Some(success) if success >= index => success.checked_sub(1),
            other => other,
        };
    }
}
