//! Removes records whose time is over: expired credentials, and invitations that no member used. Plans have a remover of their own.
//!
//! They stay for a day, so that a client learns that its token has expired, and an operator sees it in the list. They yield at
//! once to a new record that has no room.

use std::time::Duration;

use futures_util::future::join_all;
use oarlock_core::ids::Revision;
use oarlock_core::time::LeaseTime;

use crate::leader::LeaderService;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;

/// Time between two looks for ended records.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Which ended records of one kind stay for now.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retention {
    count_max: usize,
    age_ms_max: u64,
    /// Records that are removed together, which share log entries.
    removed_together: usize,
}

impl Retention {
    /// Makes room for one record.
    pub(super) const NONE: Self = Self { count_max: 0, age_ms_max: 0, removed_together: 1 };
    const CREDENTIALS: Self =
        Self { count_max: 1_000, age_ms_max: DAY_MS, removed_together: 1_000 };
    const INVITATIONS: Self = Self { count_max: 100, ..Self::CREDENTIALS };

    /// Chooses the next ones to remove of `count` ended records, which come in the order of their ends.
    pub(super) fn surplus<T>(
        self,
        ended: impl Iterator<Item = (LeaseTime, T)>,
        count: usize,
        now: LeaseTime,
    ) -> Vec<T> {
        let too_many = count.saturating_sub(self.count_max);
        let surplus = ended.enumerate().take_while(|(number, (at, _))| {
            *number < too_many || now.ms_since(*at) >= self.age_ms_max
        });
        surplus.take(self.removed_together).map(|(_, (_, record))| record).collect()
    }
}

/// A record whose time is over. It is removed only if it has not changed since.
pub(super) struct ExpiredRecord {
    pub(super) key: String,
    pub(super) revision: Revision,
}

impl<R: Replicator> LeaderService<R> {
    /// Removes ended records while this node leads. Never returns.
    pub(super) async fn collect_expired_records(&self) {
        loop {
            let mut ended = self.expired_credentials(Retention::CREDENTIALS);
            ended.extend(self.expired_invitations(Retention::INVITATIONS));
            let removed = join_all(ended.iter().map(|it| self.delete(&it.key, it.revision))).await;
            // After a failure the leader repeats this later.
            if !removed.contains(&Ok(true)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Removes an ended record of any kind for a new one. Returns false if there is none.
    pub(super) async fn evict_expired_record(&self) -> Result<bool, ServiceError> {
        Ok(self.remove_first(self.expired_invitations(Retention::NONE)).await?
            || self.remove_first(self.expired_credentials(Retention::NONE)).await?)
    }

    /// Removes the first of these records, unless another task was faster. Returns false if there is none.
    pub(super) async fn remove_first(
        &self,
        ended: Vec<ExpiredRecord>,
    ) -> Result<bool, ServiceError> {
        let Some(first) = ended.first() else { return Ok(false) };
        self.delete(&first.key, first.revision).await.map(|_| true)
    }
}
