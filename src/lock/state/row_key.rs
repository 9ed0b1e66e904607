//! The keys of the rows in which the state is stored.

use alloc::boxed::Box;

use serde::{Deserialize, Serialize};

use crate::state::lock_table::BuildSequence;
use crate::state::quota_usage::QuotaItem;
use crate::types::command::named::HolderId;
use crate::types::ids::{LeaseId, LockName, RecordKey, Revision, SessionId, Token};
use crate::types::time::LeaseTime;

/// The key of one row of the serialized state. Exports are in this order, but a store may sort its
/// keys differently. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RowKey {
    /// The clock and the counters; always present.
    Meta,
    /// A lock that is held, waited for, closed, or carries a value.
    Lock(LockName),
    /// A lease, held or waiting.
    Lease(LeaseId),
    /// An open session.
    Session(SessionId),
    /// A chunk of tombstones that have a request id. Lower numbers are older.
    RequestTombstones(u64),
    /// A chunk of tombstones without a request id. Lower numbers are older.
    PlainTombstones(u64),
    /// The value of a lock.
    Value(LockName),
    /// Grants that ended, oldest chunk first.
    History(u64),
    /// The last revision assigned to a system record; absent before the first write.
    RecordRevision,
    /// A system record.
    Record(RecordKey),
    /// The account that a lease is charged to.
    LeaseAccount(LeaseId),
    /// The account that a session is charged to.
    SessionAccount(SessionId),
    /// The account that a closed lock is charged to.
    ClosedAccount(LockName),
    /// The account that the value of a lock is charged to.
    ValueAccount(LockName),
    /// A lock whose grants are deferred to an `Advance`.
    DeferredGrants(LockName),
    /// The latest build without a pipeline that was granted a lock.
    Build(LockName),
    /// A prefix whose freeze has ended, and whose waiters have yet to be granted by an `Advance`.
    Thaw(LockName),
    /// A named holder. Boxed, so that the other keys stay small.
    Holder(Box<HolderId>),
    /// The account that a named holder is charged to.
    HolderAccount(Box<HolderId>),
    /// The limit of permits of a lock, if a request has changed it.
    PermitLimit(LockName),
    /// A lock that a minimum hold time has closed.
    MinHold(LockName),
    /// The last grants of a lock that are older than the chunks of the history.
    Archive(LockName),
    /// A lock that a lock-delay has closed.
    LockDelay(LockName),
    /// The run of the last tick of a lock.
    Tick(LockName),
    /// The account that the last tick of a lock is charged to.
    TickAccount(LockName),
    /// A named holder that has left a lock in its lock-delay.
    HolderDelay(Box<HolderId>),
    /// The account that the number in [`Self::Build`] is charged to.
    BuildAccount(LockName),
    /// The latest build of a pipeline that was granted a lock.
    PipelineBuild(Box<BuildSequence>),
    /// The account that the number in [`Self::PipelineBuild`] is charged to.
    PipelineBuildAccount(Box<BuildSequence>),
    /// A lock whose last run took the tick of the period after its start.
    EarlyTick(LockName),
    /// The waits for a lock that ended without a grant.
    Waits(LockName),
}

impl RowKey {
    /// The inverse of [`Self::account_of`].
    pub(crate) fn counted(&self) -> Option<QuotaItem> {
        Some(match self {
            Self::LeaseAccount(lease_id) => QuotaItem::Lease(*lease_id),
            Self::SessionAccount(session_id) => QuotaItem::Session(*session_id),
            Self::ClosedAccount(name) => QuotaItem::Closed(name.clone()),
            Self::HolderAccount(id) => QuotaItem::Holder(id.clone()),
            Self::TickAccount(name) => QuotaItem::Tick(name.clone()),
            Self::ValueAccount(name) => QuotaItem::Value(name.clone()),
            Self::BuildAccount(name) => QuotaItem::Build(BuildSequence::new(name, None).into()),
            Self::PipelineBuildAccount(sequence) if sequence.pipeline.is_some() => {
                QuotaItem::Build(sequence.clone())
            }
            _ => return None,
        })
    }

    pub(crate) fn account_of(item: &QuotaItem) -> Self {
        match item {
            QuotaItem::Lease(lease_id) => Self::LeaseAccount(*lease_id),
            QuotaItem::Session(session_id) => Self::SessionAccount(*session_id),
            QuotaItem::Closed(name) => Self::ClosedAccount(name.clone()),
            QuotaItem::Holder(id) => Self::HolderAccount(id.clone()),
            QuotaItem::Tick(name) => Self::TickAccount(name.clone()),
            QuotaItem::Value(name) => Self::ValueAccount(name.clone()),
            QuotaItem::Build(sequence) => match sequence.pipeline {
                None => Self::BuildAccount(sequence.name.clone()),
                Some(_) => Self::PipelineBuildAccount(sequence.clone()),
            },
        }
    }

    /// Returns the key of a stored build number. One without a pipeline has the key that releases
    /// before level 8 know.
    pub(crate) fn of_build(sequence: BuildSequence) -> Self {
        match sequence.pipeline {
            None => Self::Build(sequence.name),
            Some(_) => Self::PipelineBuild(Box::new(sequence)),
        }
    }
}

/// The global fields of the state: feature level, lease clock, last token and last revision.
/// Persisted as a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub(crate) level: u16,
    pub(crate) clock: LeaseTime,
    pub(crate) token_last: Token,
    pub(crate) revision: Revision,
}
