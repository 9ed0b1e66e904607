//! Outcomes: the answers to commands. Every node computes the same outcome from the same log.
//! Outcomes are sent between nodes: append variants and fields, never reorder them.

pub(crate) mod named;

use alloc::boxed::Box;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::command::Mode;
use crate::types::ids::{LeaseId, LockName, Metadata, Owner, Revision, SessionId, Token, Value};
use crate::types::outcome::named::HolderView;
use crate::types::time::LeaseTime;

/// The answer to one command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The clock moved, or waiters were detached. There is nothing else to report.
    Done,
    /// The lock is held (also by the first request with the same id, or again after an attach).
    Granted(Box<Grant>),
    /// The request waits in the queue. An event will report its end.
    Queued(QueuePosition),
    /// The lease is held, and this is its deadline now.
    Renewed(Box<Grant>),
    /// The lease ended by this release or by an earlier one.
    Released(LeaseEnd),
    /// The grants that ended; empty if there were none.
    ForceReleased(Vec<LeaseEnd>),
    /// The session is open (also by the first request with the same id).
    SessionOpened(SessionInfo),
    /// The session is open, and this is its deadline now.
    SessionRenewed(SessionInfo),
    /// The session was closed by this command or by an earlier one.
    SessionClosed {
        /// The session.
        session_id: SessionId,
        /// Leases, held or waiting, that this command ended with it.
        leases_ended: u64,
    },
    /// Nothing changed, for this reason.
    Rejected(Rejection),
    /// The value was written; `None` if it was deleted.
    ValueSet(Option<Box<ValueInfo>>),
    /// The lock carries no value now.
    ValueDeleted {
        /// Whether it carried one before.
        existed: bool,
    },
    /// All locks of the request are held, in its order.
    GrantedMany(Vec<Grant>),
    /// The request waits in all queues. An event will report its end.
    QueuedMany(Vec<QueuePosition>),
    /// The record was written, at this revision; `None` if there is none now.
    RecordPut(Option<Revision>),
    /// All expectations held. One result for each step, in the order of the steps.
    Transacted(Vec<TxnOpResult>),
    /// Some waiters were detached, and others are left: the leader has to repeat the command.
    DetachedSome,
    /// The request waits in all its queues without a connection, and the call is over.
    QueuedInBackground(Vec<QueuePosition>),
    /// The named holder exists, and this is what it has now.
    HolderRenewed(Box<HolderView>),
    /// The named holder has none of the leases that the command meant.
    HolderReleased {
        /// What this command ended: one for each grant, and one for each lock that the holder
        /// waited for.
        ended: Vec<LeaseEnd>,
        /// How many inside leases held. Their clients may still be at work.
        running: u64,
    },
}

/// What the rules make of a command: its outcome, or why it changes nothing.
pub(crate) type CommandResult = Result<Outcome, Rejection>;

/// What a step did to its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOpResult {
    /// Nothing: the step asked for no change, or the lock was free already.
    Unchanged,
    /// A grant began, with this token.
    Granted(Token),
    /// The grant with this token goes on, with the payload and TTL that were asked for.
    Kept(Token),
    /// The grant with this token ended.
    Released(Token),
}

/// The value of a lock, and its writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueInfo {
    /// The text.
    pub value: Value,
    /// The token of the grant under which it was written.
    pub token: Token,
    /// The owner of the lease that wrote it.
    pub owner: Owner,
    /// Wall clock of the writing leader, in milliseconds since 1970; for display.
    pub written_wall_ms: u64,
    /// The revision of the write.
    pub revision: Revision,
}

/// A held lease as its holder sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The right to renew and release. Only the holder may see it.
    pub lease_id: LeaseId,
    /// The lock.
    pub name: LockName,
    /// Exclusive, shared or with permits.
    pub mode: Mode,
    /// The owner of the lease.
    pub owner: Owner,
    /// The fencing token of this grant (P2).
    pub token: Token,
    /// The session that keeps the lease alive, if one does.
    pub session_id: Option<SessionId>,
    /// The lease's own TTL or its session's; `None` for a lease without expiry.
    pub ttl_ms: Option<u64>,
    /// Lease time of the grant.
    pub granted_at: LeaseTime,
    /// Grant stamp minus stamp of the acquire, in milliseconds.
    pub waited_ms: u64,
    /// When the lease ends unless renewed; `None` for a lease without expiry.
    pub deadline: Option<LeaseTime>,
    /// The metadata of the acquire.
    pub metadata: Metadata,
}

/// A place in the queue of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuePosition {
    /// The lease that waits. For a repeat it is the lease of the first request.
    pub lease_id: LeaseId,
    /// The position when the command was applied; 1 for the first waiter.
    pub position: u64,
}

/// How a lease ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseEnd {
    /// The lease.
    pub lease_id: LeaseId,
    /// The lock.
    pub name: LockName,
    /// `None` if it was still waiting.
    pub token: Option<Token>,
    /// Why it ended.
    pub how: EndReason,
    /// Lease time of its end.
    pub ended_at: LeaseTime,
}

/// Why a lease or session is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EndReason {
    /// The client released the lease, or left the queue.
    Released,
    /// The TTL of the lease passed without a renewal.
    Expired,
    /// A force release took the lock away.
    Forced,
    /// The session was closed.
    SessionClosed,
    /// The TTL of the session passed without a renewal.
    SessionExpired,
    /// The wait ran out before the grant.
    WaitTimeout,
    /// The waiter's connection was gone for longer than its grace.
    Abandoned,
    /// The holder gave the lock to another lease.
    HandedOver,
    /// A client put another payload in its place.
    Overwritten,
    /// A newer build took its place in the queue.
    Superseded,
}

/// A session as its owner sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionInfo {
    /// The right to use, renew and close the session. Only its owner may see it.
    pub session_id: SessionId,
    /// The owner of the session.
    pub owner: Owner,
    /// How long it lives without a renewal, in milliseconds.
    pub ttl_ms: u64,
    /// When it ends unless renewed.
    pub deadline: LeaseTime,
    /// The number of leases, held or waiting.
    pub lease_count: u64,
    /// The metadata with which the session was opened.
    pub metadata: Metadata,
}

/// Why a command changed nothing. Replicated like every outcome; none of these is an internal
/// error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// The lock is held or waited for, and the caller did not want to wait.
    LockHeld(Box<Contention>),
    /// The queue is at its bound.
    QueueFull {
        /// The limit.
        limit: u64,
    },
    /// The lock has as many shared holders as it may.
    HoldersFull {
        /// The limit.
        limit: u64,
    },
    /// The cluster has as many leases, and locks closed by a lock-delay, as it may.
    LeasesFull {
        /// The limit.
        limit: u64,
    },
    /// The cluster has as many sessions as it may.
    SessionsFull {
        /// The limit.
        limit: u64,
    },
    /// The session has as many leases as it may.
    SessionLeasesFull {
        /// The limit.
        limit: u64,
    },
    /// The memory of answers is full, so a new request id could not be protected against repeats.
    AnswersFull {
        /// The limit.
        limit: u64,
    },
    /// Another command used this request id before, or this lease id.
    RequestIdReused,
    /// The lease has ended.
    LeaseGone(LeaseEnd),
    /// No such lease is remembered.
    LeaseUnknown,
    /// The lease waits: it cannot be renewed.
    LeaseWaiting,
    /// The session has ended.
    SessionGone {
        /// `SessionClosed` or `SessionExpired`.
        how: EndReason,
    },
    /// No such session is remembered.
    SessionUnknown,
    /// No token is left below 2^53; nothing is granted any more.
    TokensExhausted,
    /// Permits of this lock are held or waited for under another limit, and the caller did not want
    /// to wait.
    PermitLimitDiffers {
        /// The limit that is in force.
        limit: u64,
    },
    /// The lease holds another lock than the one that was named.
    LeaseOfOtherLock,
    /// The cluster carries as many values as it may.
    ValuesFull {
        /// The limit.
        limit: u64,
    },
    /// The request names no locks, too many locks, or a lock or lease id twice.
    ClaimsInvalid,
    /// A session or named holder has this lock by several leases, so none of them can hand it over;
    /// or the named holder that is to get it has a grant of its own.
    GrantShared,
    /// The wait would close a cycle of sessions that wait for each other. The cycle begins and ends
    /// with the session that asked.
    Deadlock(Vec<CycleStep>),
    /// The record is not as it was expected.
    RecordChanged {
        /// The revision of its last change; `None` if there is no record.
        revision: Option<Revision>,
    },
    /// The cluster has as many records as it may.
    RecordsFull {
        /// The limit.
        limit: u64,
    },
    /// A lock does not meet the expectation of its step, or is held without a payload, so that no
    /// step may change it.
    Unexpected {
        /// The index of the first such step.
        step: u32,
        /// The state of its lock.
        found: ActualKeyState,
    },
    /// Neither steps nor messages, too many of them, too many bytes, or one lock or lease id twice.
    TransactInvalid,
    /// The payloads of the cluster have as many bytes as they may.
    PayloadsFull {
        /// The limit.
        limit: u64,
    },
    /// The account has as many leases or sessions as its quota allows.
    OverQuota {
        /// The quota.
        limit: u64,
    },
    /// A freeze covers the lock, and the caller did not want to wait.
    Frozen(Box<FrozenLock>),
    /// A newer build waits for the lock, or was granted it.
    Superseded {
        /// The number of the newer build.
        build: u64,
    },
    /// The cluster has as many freezes as it may.
    FreezesFull {
        /// The limit.
        limit: u64,
    },
    /// This identity has no holder of that name.
    HolderUnknown,
    /// The named holder does not have this lock, and wanted only to go on.
    NotHeld(Box<Contention>),
    /// The named holder has or awaits the lock in a mode that gives less, so it would wait for
    /// itself.
    HeldInOtherMode {
        /// The lock.
        name: LockName,
        /// The mode of the holder's leases.
        mode: Mode,
    },
    /// With the new reason, the metadata of the lease would be too large.
    MetadataFull {
        /// The bound, in bytes.
        limit: u64,
    },
    /// A request that only goes on would keep a lock for ever: it names no end, and its holder has
    /// no TTL.
    TtlNeeded,
    /// Another start of the same tick was granted the lock.
    TickTaken {
        /// The lock.
        name: LockName,
        /// The run of that start.
        run: Box<TickRun>,
    },
}

/// The run of the last tick of a lock. Persisted as a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickRun {
    /// The owner that was granted the lock.
    pub owner: Owner,
    /// The token of that grant.
    pub token: Token,
    /// The wall clock of its scheduler, in milliseconds since 1970.
    pub started_wall_ms: u64,
    /// Lease time of the grant.
    pub granted_at: LeaseTime,
    /// When the lock forgets the run.
    pub kept_until: LeaseTime,
    /// How the grant ended; `None` while it is held.
    pub how: Option<EndReason>,
}

impl TickRun {
    /// Whether the run lost its lock, or handed it over, instead of releasing it.
    pub fn has_failed(&self) -> bool {
        !matches!(self.how, None | Some(EndReason::Released | EndReason::SessionClosed))
    }
}

/// The state in which a step found its lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActualKeyState {
    /// Free.
    Free,
    /// Held with a payload.
    Held {
        /// The token of the grant.
        token: Token,
        /// Whether the payload equals the one that the step would have written.
        is_same: bool,
    },
    /// Held without a payload, waited for, or closed.
    Other(Box<Contention>),
}

/// One session of a circle waits for the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CycleStep {
    /// The owner that waits.
    pub owner: Owner,
    /// The lock that it waits for.
    pub waits_for: LockName,
    /// The owner that holds the lock or is ahead in the queue.
    pub held_by: Owner,
}

/// Why a lock cannot be granted now: its holders, its queue and its lock-delay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contention {
    /// The lock.
    pub name: LockName,
    /// At most [`HOLDERS_SHOWN_MAX`] of them.
    pub holders: Vec<Holder>,
    /// All of its holders.
    pub holder_count: u64,
    /// All of its waiters.
    pub queue_length: u64,
    /// Until when the lock is closed by a lock-delay, if it is.
    pub closed_until: Option<LeaseTime>,
}

/// A lock that is frozen, with the freezes that cover it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenLock {
    /// The lock, its holders and its queue.
    pub lock: Contention,
    /// At most [`HOLDERS_SHOWN_MAX`] of them.
    pub freezes: Vec<Freeze>,
}

/// The maximum number of holders in a rejection. An inspection shows more.
pub const HOLDERS_SHOWN_MAX: usize = 10;

/// A holder from the view of other clients, without its lease id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The owner of the lease.
    pub owner: Owner,
    /// Exclusive, shared or with permits.
    pub mode: Mode,
    /// The token of this grant.
    pub token: Token,
    /// Lease time of the grant.
    pub granted_at: LeaseTime,
    /// Wall clock of the granting leader, in milliseconds since 1970; for display.
    pub since_wall_ms: u64,
    /// Lease time of the last renewal, or of the grant.
    pub renewed_at: LeaseTime,
    /// When the lease ends unless renewed; `None` for a lease without expiry.
    pub deadline: Option<LeaseTime>,
    /// The metadata of the acquire.
    pub metadata: Metadata,
    /// Whether a session keeps the lease alive.
    pub in_session: bool,
}

/// A freeze, as every client may see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freeze {
    /// The lock, or with a slash at its end the prefix, that is frozen. `/` stands for all locks.
    pub covers: LockName,
    /// The owner and the token of the freeze.
    pub holder: Holder,
    /// Names and prefixes that are not frozen.
    pub except: Vec<LockName>,
}
