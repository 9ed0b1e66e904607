//! The keys under which the state is stored, row by row.

use alloc::boxed::Box;

use serde::{Deserialize, Serialize};

use crate::state::quota_usage::QuotaItem;
use crate::types::command::named::HolderId;
use crate::types::ids::{LeaseId, LockName, RecordKey, Revision, SessionId, Token};
use crate::types::time::LeaseTime;

/// The key of a row. Its order is that of the image; a store may sort its keys differently.
/// Persisted.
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
    /// Ends of leases and sessions that had a request id, oldest chunk first.
    Answers(u64),
    /// Ends of leases and sessions without a request id, oldest chunk first.
    Recent(u64),
    /// The value of a lock.
    Value(LockName),
    /// Grants that ended, oldest chunk first.
    History(u64),
    /// The last revision that a record was given; absent before the first.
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
    /// A lock whose next waiters wait for an `Advance`.
    PutOff(LockName),
    /// The latest build that was granted a lock.
    Build(LockName),
    /// Locks below a prefix whose waiters wait for an `Advance`, because a freeze has ended.
    Thaw(LockName),
    /// A named holder. Boxed, so that the other keys stay small.
    Holder(Box<HolderId>),
    /// The account that a named holder is charged to.
    HolderAccount(Box<HolderId>),
    /// The limit of permits of a lock, if a request has changed it.
    PermitLimit(LockName),
    /// A lock that a minimum hold time has closed.
    Minimum(LockName),
    /// The last grants of a lock that are older than the chunks of the history.
    Archive(LockName),
    /// A lock that a lock-delay has closed.
    LockDelay(LockName),
    /// The run of the last tick of a lock.
    Tick(LockName),
    /// The account that the last tick of a lock is charged to.
    TickAccount(LockName),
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
            _ => return None,
        })
    }

    pub(crate) fn account_of(counted: &QuotaItem) -> Self {
        match counted {
            QuotaItem::Lease(lease_id) => Self::LeaseAccount(*lease_id),
            QuotaItem::Session(session_id) => Self::SessionAccount(*session_id),
            QuotaItem::Closed(name) => Self::ClosedAccount(name.clone()),
            QuotaItem::Holder(id) => Self::HolderAccount(id.clone()),
            QuotaItem::Tick(name) => Self::TickAccount(name.clone()),
            QuotaItem::Value(name) => Self::ValueAccount(name.clone()),
        }
    }
}

/// The clock and the counters. Persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub(crate) level: u16,
    pub(crate) clock: LeaseTime,
    pub(crate) token_last: Token,
    pub(crate) revision: Revision,
}
