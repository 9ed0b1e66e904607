//! Garbage collection of expired system records: credentials, and invitations that no member uses.
//! Scheduled freezes are removed by the scheduler.
//!
//! Expired records are retained for a day, so that a client is told that its token has expired and
//! an operator can still see it in the list. They are evicted immediately when a new record needs
//! the capacity.

use std::time::Duration;

use futures_util::future::join_all;
use oarlock_core::ids::Revision;
use oarlock_core::time::LeaseTime;

use crate::leader::LeaderService;
use crate::rpc::error::ServiceError;

/// Interval between scans for expired records.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The limits on the number and age of one kind of expired system record, such as credentials or
/// join tokens. The leader deletes the records that exceed them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retention {
    count_max: usize,
    age_ms_max: u64,
    /// Maximum number of records deleted concurrently, so that they share log entries.
    batch_size: usize,
}

impl Retention {
    /// Retains nothing and selects one record, to free capacity for a new record.
    pub(super) const NONE: Self = Self { count_max: 0, age_ms_max: 0, batch_size: 1 };
    const CREDENTIALS: Self = Self { count_max: 1_000, age_ms_max: DAY_MS, batch_size: 1_000 };
    const INVITATIONS: Self = Self { count_max: 100, ..Self::CREDENTIALS };

    /// Selects the next records to delete from `expired_count` expired records, which are ordered
    /// by expiry.
    pub(super) fn surplus<T>(
        self,
        expired: impl Iterator<Item = (LeaseTime, T)>,
        expired_count: usize,
        now: LeaseTime,
    ) -> Vec<T> {
        let excess_count = expired_count.saturating_sub(self.count_max);

        let mut selected = Vec::new();
        for (expires_at, record) in expired.take(self.batch_size) {
            // If this record is within both limits, so are all later ones.
            let is_excess = selected.len() < excess_count;
            let is_too_old = now.ms_since(expires_at) >= self.age_ms_max;
            if !is_excess && !is_too_old {
                break;
            }
            selected.push(record);
        }
        selected
    }
}

/// An expired record. It is deleted only if it still has this revision.
pub(super) struct ExpiredRecord {
    pub(super) key: String,
    pub(super) revision: Revision,
}

impl LeaderService {
    /// Deletes expired records while this node is the leader. Never returns.
    pub(super) async fn collect_expired_records(&self) {
        loop {
            let mut expired = self.expired_credentials(Retention::CREDENTIALS);
            expired.extend(self.expired_invitations(Retention::INVITATIONS));
            let deletions = expired.iter().map(|record| self.delete(&record.key, record.revision));
            let results = join_all(deletions).await;

            // After any progress, scan again immediately, because the batch may have been full.
            // Failed deletions are retried in the next scan.
            if !results.contains(&Ok(true)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Deletes one expired record of any kind to free capacity. Returns false if there is none.
    pub(super) async fn evict_expired_record(&self) -> Result<bool, ServiceError> {
        if self.delete_first(self.expired_invitations(Retention::NONE)).await? {
            return Ok(true);
        }
        self.delete_first(self.expired_credentials(Retention::NONE)).await
    }

    /// Deletes the first of these records, unless another task has already done so. Returns false
    /// if the list is empty.
    pub(super) async fn delete_first(
        &self,
        expired: Vec<ExpiredRecord>,
    ) -> Result<bool, ServiceError> {
        let Some(first) = expired.first() else { return Ok(false) };
        self.delete(&first.key, first.revision).await?;
        Ok(true)
    }
}
