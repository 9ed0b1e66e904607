//! The waits that ended without a grant, each with what was in its way.
//!
//! A deployment that waits for an hour and gives up has no grant, so neither the ring nor the archive
//! knows of it. Its wait is stored here, in one row for each lock. These rows have their own limits,
//! so waits and grants never displace each other.
//!
//! Clients can give up thousands of times per second, which must not displace that deployment either:
//!
//! - A wait that [continues](PastWait::continues) an earlier one is added to its entry.
//! - Evictions follow the [retention](PastWait::retention), which favours long waits over recent ones.
//!   Only the latest wait of a row is exempt. If all rows together are full, the lock with the lowest
//!   retention loses its row.
//! - A prefix that has more than 25 % of the limit loses its own rows first. Otherwise one team could
//!   displace all others with long waits for many names.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::name_tree::{NameTree, Rank};
use crate::state::dirty_rows::DirtyRows;
use crate::state::row_key::RowKey;
use crate::types::ids::{LockName, Token};
use crate::types::limits::{Limits, WAITS_BYTES_PER_LOCK_MAX};
use crate::types::past_wait::PastWait;

/// What a row counts towards the limits on bytes, apart from its waits. Evictions depend on this
/// number and the next.
const FIXED_BYTES_PER_LOCK: usize = 192;
/// The limit for all rows has this many shares. A prefix with more than one share is evicted first.
const SHARES: usize = 4;

/// The ended waits of all locks.
#[derive(Debug, Clone, Default)]
pub(crate) struct EndedWaits {
    locks: NameTree<WaitsRow>,
    /// The sum of [`WaitsRow::bytes`].
    bytes: usize,
}

/// The ended waits of one lock, in the order of their ends. Persisted as a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitsRow(Vec<PastWait>);

impl EndedWaits {
    pub(crate) fn from_rows(rows: impl IntoIterator<Item = (LockName, WaitsRow)>) -> Self {
        let mut waits = Self::default();
        for (name, row) in rows {
            waits.insert(name, row);
        }
        waits
    }

    /// Stores a wait that has just ended, and evicts what exceeds the limits.
    pub(crate) fn record(&mut self, wait: PastWait, limits: &Limits, dirty: &mut DirtyRows) {
        let name = wait.name.clone();
        let stored = self.remove(&name);
        if stored.is_some() {
            dirty.changed(RowKey::Waits(name.clone()));
        } else {
            dirty.created(RowKey::Waits(name.clone()));
        }

        let mut row = stored.unwrap_or_default();
        row.push(wait);
        row.trim(limits.waits_per_lock_max);
        self.insert(name, row);

        let share = u32::try_from(limits.waits_bytes_max / SHARES).unwrap_or(u32::MAX);
        while self.bytes > limits.waits_bytes_max
            && let Some(victim) = self.locks.victim_with_share(share).cloned()
        {
            self.remove(&victim);
            dirty.deleted(RowKey::Waits(victim));
        }
    }

    fn insert(&mut self, name: LockName, row: WaitsRow) {
        let bytes = row.bytes();
        self.bytes = self.bytes.saturating_add(bytes);

        // The tree only compares ages, so a retention can take the place of a token.
        let age = Token(row.0.iter().map(PastWait::retention).max().unwrap_or(0));
        let size = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.locks.insert(name, Rank { size, age }, row);
    }

    fn remove(&mut self, name: &LockName) -> Option<WaitsRow> {
        let (_, row) = self.locks.remove(name)?;
        self.bytes = self.bytes.saturating_sub(row.bytes());
        Some(row)
    }

    pub(crate) fn row(&self, name: &LockName) -> Option<&WaitsRow> {
        self.locks.get(name)
    }

    /// Iterates in order over the locks whose names are not below `first`, each with its waits.
    pub(crate) fn iter_from(
        &self,
        first: &str,
    ) -> impl Iterator<Item = (&LockName, &[PastWait])> + use<'_> {
        self.locks.iter_from(first).map(|(name, row)| (name, row.0.as_slice()))
    }

    /// Whether the waits are within their limits, the counted bytes are right, and each wait is
    /// stored under its own lock.
    pub(crate) fn is_consistent(&self, limits: &Limits) -> bool {
        let bytes: usize = self.locks.iter_from("").map(|(_, row)| row.bytes()).sum();
        bytes == self.bytes
            && bytes <= limits.waits_bytes_max
            && self.iter_from("").all(|(name, waits)| {
                (1..=limits.waits_per_lock_max.max(1)).contains(&waits.len())
                    && waits.iter().all(|wait| wait.name == *name)
            })
    }
}

impl WaitsRow {
    fn bytes(&self) -> usize {
        self.0.iter().map(PastWait::bytes).fold(FIXED_BYTES_PER_LOCK, usize::saturating_add)
    }

    fn push(&mut self, mut wait: PastWait) {
        if let Some(index) = self.0.iter().rposition(|earlier| wait.continues(earlier)) {
            wait.include(&self.0.remove(index));
        }
        // Most locks have one wait, and a `Vec` would grow to four.
        self.0.reserve_exact(1);
        self.0.push(wait);
    }

    /// Evicts waits until the row is within its limits. The next wait counts each evicted one.
    fn trim(&mut self, waits_max: usize) {
        while self.0.len() > waits_max || self.bytes() > WAITS_BYTES_PER_LOCK_MAX {
            let earlier = self.0.iter().enumerate().take(self.0.len().saturating_sub(1));
            let Some((index, _)) = earlier.min_by_key(|(_, wait)| wait.retention()) else {
                return;
            };

            let evicted = self.0.remove(index);
            if let Some(next) = self.0.get_mut(index) {
                let evicted_count = evicted.requests.saturating_add(evicted.omitted);
                next.omitted = next.omitted.saturating_add(evicted_count);
            }
        }
    }
}
