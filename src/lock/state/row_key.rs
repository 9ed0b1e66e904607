//! The keys under which the state is stored, row by row.

use alloc::boxed::Box;

use serde::{Deserialize, Serialize};

use crate::command::named::HolderId;
use crate::ids::{LeaseId, LockName, RecordKey, Revision, SessionId, Token};
use crate::time::LeaseTime;
use crate::usage::Counted;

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
    /// A record of the cluster itself.
    Record(RecordKey),
    /// The account that a lease counts for.
    LeaseAccount(LeaseId),
    /// The account that a session counts for.
    SessionAccount(SessionId),
    /// The account that a closed lock counts for.
    ClosedAccount(LockName),
    /// The account that the value of a lock counts for.
    ValueAccount(LockName),
    /// A lock whose next waiters wait for an `Advance`.
    PutOff(LockName),
    /// The newest build that was granted a lock.
    Build(LockName),
    /// Locks below a prefix whose waiters wait for an `Advance`, because a freeze has ended.
    Thaw(LockName),
    /// A named holder. Boxed, so that the other keys stay small.
    Holder(Box<HolderId>),
    /// The account that a named holder counts for.
    HolderAccount(Box<HolderId>),
    /// The limit of permits of a lock, if a request has changed it.
    PermitLimit(LockName),
    /// A lock that a shortest hold has closed.
    Minimum(LockName),
    /// The last grants of a lock that are older than the chunks of the history.
    Archive(LockName),
    /// A lock that a lock-delay has closed.
    LockDelay(LockName),
    /// The run of the last tick of a lock.
    Tick(LockName),
    /// The account that the last tick of a lock counts for.
    TickAccount(LockName),
}

impl RowKey {
    /// The inverse of [`Self::account_of`].
    pub(crate) fn counted(&self) -> Option<Counted> {
        Some(match self {
            Self::LeaseAccount(lease_id) => Counted::Lease(*lease_id),
            Self::SessionAccount(session_id) => Counted::Session(*session_id),
            Self::ClosedAccount(name) => Counted::Closed(name.clone()),
            Self::HolderAccount(id) => Counted::Holder(id.clone()),
            Self::TickAccount(name) => Counted::Tick(name.clone()),
            Self::ValueAccount(name) => Counted::Value(name.clone()),
            _ => return None,
        })
    }

    pub(crate) fn account_of(counted: &Counted) -> Self {
        match counted {
            Counted::Lease(lease_id) => Self::LeaseAccount(*lease_id),
            Counted::Session(session_id) => Self::SessionAccount(*session_id),
            Counted::Closed(name) => Self::ClosedAccount(name.clone()),
            Counted::Holder(id) => Self::HolderAccount(id.clone()),
            Counted::Tick(name) => Self::TickAccount(name.clone()),
            Counted::Value(name) => Self::ValueAccount(name.clone()),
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
