//! Events describe state changes. They wake waiters on the leader and feed watchers on every node.
//!
//! Each event has a unique revision, in log order. Lease ids in events are for internal use: a
//! protocol must never reveal the lease id of another client.

use alloc::boxed::Box;

use serde::{Deserialize, Serialize};

use crate::types::command::Message;
use crate::types::ids::{LeaseId, LockName, Metadata, Owner, Reason, Revision, SessionId, Token};
use crate::types::outcome::{Grant, LeaseEnd};
use crate::types::past_wait::PastWait;

/// A state change that is reported to waiters and watchers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The position of the event in the sequence of all events.
    pub revision: Revision,
    /// Wall clock of the leader, in milliseconds since 1970; for display.
    #[serde(skip)]
    pub wall_ms: u64,
    /// The change.
    pub kind: EventKind,
}

/// The state change that a lock event describes, such as a grant. The state machine emits events to
/// wake waiting requests and to feed watch streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// A lease was granted. `attached` is false for a disconnected waiter: the grant then lasts
    /// only for the grace period, and is delivered to the client when an attach is applied.
    Granted {
        /// The new grant.
        grant: Box<Grant>,
        /// Whether the grant can be delivered to the client immediately.
        is_attached: bool,
        /// Whether the lease waited in the queue before.
        was_queued: bool,
        /// Whether other locks were granted atomically with this one. If the request was queued,
        /// the client receives all grants through an attach. Without one, they end after five
        /// seconds or the grace period, whichever is longer.
        is_in_group: bool,
    },
    /// A request joined the queue.
    Queued {
        /// The lock.
        name: LockName,
        /// The owner of the lease.
        owner: Owner,
        /// The metadata of the lease.
        #[serde(skip)]
        metadata: Metadata,
        /// The length of the queue, this waiter included.
        queue_length: u64,
    },
    /// A held lease, or a waiter (`token` is `None`), ended.
    Ended {
        /// The lease and the cause of its end.
        ended: LeaseEnd,
        /// The owner of the lease.
        owner: Owner,
        /// The metadata of the lease.
        #[serde(skip)]
        metadata: Metadata,
        /// From grant to end, in lease time; zero for a waiter.
        held_ms: u64,
        /// The reason that the operator gave with a force release.
        reason: Option<Reason>,
        /// If a request has left its queues without a grant, its wait for each lock. Only the first
        /// event of that request has them.
        #[serde(skip)]
        waits: Box<[PastWait]>,
    },
    /// A session was opened.
    SessionOpened {
        /// The session.
        session_id: SessionId,
    },
    /// A session was closed or expired; its leases ended before it.
    SessionEnded {
        /// The session.
        session_id: SessionId,
    },
    /// The lock-delay of a lock is over.
    Reopened {
        /// The lock.
        name: LockName,
    },
    /// The value of a lock was written or deleted.
    ValueChanged {
        /// The lock.
        name: LockName,
        /// The token of the grant under which it was written; `None` if it was deleted.
        token: Option<Token>,
    },
    /// A client sent a message to watchers. The only event with payloads in it.
    Published(Message),
    /// A lease was edited, updated by a duplicate, or joined or left the grant of a named holder.
    /// No grant started or ended, but a deadline may now be earlier. A client waiting for the lease
    /// gets its state through an attach.
    LeaseChanged {
        /// The lease.
        lease_id: LeaseId,
        /// The lock.
        name: LockName,
        /// Set if the change is reported to watchers.
        #[serde(skip)]
        notice: Option<Box<Notice>>,
    },
}

/// A change of a held lease that is reported to watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The change.
    pub kind: NoticeKind,
    /// The token of the grant, which continues.
    pub token: Token,
    /// The owner of the lease.
    pub owner: Owner,
    /// The metadata of the lease.
    pub metadata: Metadata,
}

/// The change of a held lease that a [`Notice`] reports to watchers, such as a new end or reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoticeKind {
    /// The lease has a new end or a new reason.
    Edited {
        /// The rest of its maximum hold time, if it has one.
        ends_in_ms: Option<u64>,
    },
    /// The lease of a command expired under a grant of its holder.
    CommandExpired,
}
