//! The commands that a log entry can contain. They are persisted and sent between nodes, so append
//! variants and fields and never reorder them.

pub(crate) mod named;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::types::acquire_options::AcquireOptions;
use crate::types::command::named::{
    AcquireExtended, Edit, HandOverTo, HolderRequest, ReleaseHolder, RenewHolder, TransactAs,
};
use crate::types::feature_level::LEVEL_OF_TRANSACTIONS;
use crate::types::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, Payload, Permits, Reason, RecordKey,
    RecordValue, RequestId, Revision, SessionId, Token, Value, WaiterId,
};
use crate::types::time::{Grace, LeaseTime, LockDelay, PayloadTtl, Period, Ttl, Wait};

pub use crate::types::feature_level::{
    LEVEL, LEVEL_OF_ACCOUNTS, LEVEL_OF_COMPACT_ENTRIES, LEVEL_OF_HOLDER_RULES,
    LEVEL_OF_NAMED_HOLDERS, LEVEL_OF_NAMED_OPENING, LEVEL_OF_QUOTAS, LEVEL_OF_STORED_DELAYS,
    LEVEL_OF_OPTIONS, LEVEL_OF_WAITER_REMOVAL, LEVEL_OF_WHOLE_QUOTAS,
};

/// The payload of one Raft log entry: a batch of commands, each with the lease time at which the
/// leader received it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The feature level whose rules apply to this entry.
    pub level: u16,
    /// Wall clock of the leader in milliseconds since 1970; for display only, no rule reads it.
    pub wall_ms: u64,
    /// The commands in the order of receipt. Timestamps do not decrease.
    pub commands: Vec<(LeaseTime, Command)>,
}

/// An operation on the lock state machine, such as an acquire or a release. The leader writes it to
/// the Raft log, and every node applies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Advances the lease clock, which expires leases and resumes deferred work.
    Advance,
    /// Acquires a lock or joins its queue.
    Acquire(Acquire),
    /// Marks a waiter as connected again, and claims its grant if it has one.
    Attach {
        /// The waiter.
        lease_id: LeaseId,
    },
    /// Marks a waiter as disconnected, which starts its grace period. Has no effect on a holder.
    Detach {
        /// The waiter.
        lease_id: LeaseId,
    },
    /// Detaches all waiters. This is the first command of each new leader, because the waiters were
    /// connected to the previous one.
    DetachAll,
    /// Sets the lease's deadline to now + TTL; never shortens it.
    Renew {
        /// The lease to renew.
        lease_id: LeaseId,
    },
    /// Ends a held lease, or leaves the queue.
    Release {
        /// The held or waiting lease.
        lease_id: LeaseId,
    },
    /// Revokes one grant or all grants of a lock, or removes one waiter. From level 2 on,
    /// revoking all grants can also reopen a closed lock or change its lock-delay.
    ForceRelease {
        /// The lock.
        name: LockName,
        /// The grants to revoke, or the waiter to remove.
        target: ForceTarget,
        /// Sent to watchers and kept in the history.
        reason: Reason,
        /// How long the lock stays closed. `None` closes it for what remained of the lease, and
        /// leaves a lock without holders as it is.
        lock_delay: Option<LockDelay>,
    },
    /// Opens a session.
    OpenSession(OpenSession),
    /// Renews a session, and thereby all its leases.
    RenewSession {
        /// The session to renew.
        session_id: SessionId,
    },
    /// Ends a session and all its leases.
    CloseSession {
        /// The session to end.
        session_id: SessionId,
    },
    /// Writes the lock's value. Requires a lease that holds the lock.
    SetValue {
        /// The lock.
        name: LockName,
        /// The lease that holds it.
        lease_id: LeaseId,
        /// `None` deletes it.
        value: Option<Value>,
    },
    /// Deletes the value of a lock without holders.
    DeleteValue {
        /// The lock.
        name: LockName,
    },
    /// Acquires multiple locks atomically, or joins all their queues.
    AcquireMany(AcquireMany),
    /// Atomically transfers a held lock to a new lease with a new token.
    HandOver(HandOver),
    /// Writes or deletes a system record if its precondition holds.
    PutRecord {
        /// The key of the record.
        key: RecordKey,
        /// `None` deletes it.
        value: Option<RecordValue>,
        /// The precondition on the current record.
        precondition: RecordPrecondition,
    },
    /// Atomically modifies locks that are held with payloads.
    Transact(Txn),
    /// Creates leases or a session that count against the quotas of an account.
    Charged(Box<QuotaCommand>),
    /// Acquires or freezes locks, with options such as a build number.
    AcquireWithOptions(Box<AcquireWithOptions>),
    /// Acquires locks for a named holder, takes over a lock, or acquires some locks of a pool.
    AcquireExtended(Box<AcquireExtended>),
    /// Gives a held lock to a named holder.
    HandOverTo(Box<HandOverTo>),
    /// Changes locks that are held with payloads, and binds the new grants to a named holder.
    TransactAs(Box<TransactAs>),
    /// Restarts the TTL of a named holder.
    RenewHolder(Box<RenewHolder>),
    /// Ends the leases of a named holder.
    ReleaseHolder(Box<ReleaseHolder>),
    /// Changes the maximum hold time or the reason of a held lease.
    Edit(Box<Edit>),
    /// Renews or releases a named holder, at most once for each request id.
    HolderRequest(Box<HolderRequest>),
    /// Acquires locks for one start of a scheduled job, unless its tick has already run.
    AcquireOnce(Box<AcquireOnce>),
}

impl Command {
    /// Wraps the command so that the leases, sessions and values that it creates are charged to
    /// `account`. Other commands are returned unchanged.
    #[must_use]
    pub fn charged_to(self, account: Account) -> Self {
        let request = match self {
            Self::Acquire(it) => Chargeable::Acquire(it),
            Self::AcquireMany(it) => Chargeable::AcquireMany(it),
            Self::AcquireWithOptions(it) => Chargeable::AcquireWithOptions(it),
            Self::AcquireExtended(it) => Chargeable::AcquireExtended(it),
            Self::AcquireOnce(it) => Chargeable::AcquireOnce(it),
            Self::HandOverTo(it) => Chargeable::HandOverTo(it),
            Self::TransactAs(it) => Chargeable::TransactAs(it),
            Self::HandOver(it) => Chargeable::HandOver(it),
            Self::OpenSession(it) => Chargeable::OpenSession(it),
            Self::Transact(it) => Chargeable::Transact(it),
            Self::SetValue { name, lease_id, value: Some(value) } => {
                Chargeable::SetValue { name, lease_id, value }
            }
            other => return other,
        };
        Self::Charged(Box::new(QuotaCommand { account, request }))
    }

    /// Returns the lowest feature level at which an entry may contain this command.
    pub fn level(&self) -> u16 {
        match self {
            Self::Charged(charged) => LEVEL_OF_QUOTAS.max(match &charged.request {
                Chargeable::SetValue { .. } => LEVEL_OF_WHOLE_QUOTAS,
                Chargeable::Acquire(it) => it.wait.level(),
                Chargeable::AcquireMany(it) => it.wait.level(),
                Chargeable::AcquireWithOptions(it) => it.level(),
                Chargeable::AcquireExtended(it) => it.level(),
                Chargeable::AcquireOnce(_) => LEVEL_OF_HOLDER_RULES,
                Chargeable::HandOverTo(it) => it.ttl.level(),
                Chargeable::TransactAs(_) => LEVEL_OF_NAMED_HOLDERS,
                Chargeable::HandOver(_) | Chargeable::OpenSession(_) | Chargeable::Transact(_) => 1,
            }),
            Self::Transact(_) => LEVEL_OF_TRANSACTIONS,
            Self::Acquire(it) => it.wait.level(),
            Self::AcquireMany(it) => it.wait.level(),
            Self::AcquireWithOptions(it) => it.level(),
            Self::AcquireExtended(it) => it.level(),
            Self::HandOverTo(it) => it.ttl.level(),
            Self::RenewHolder(it) => it.ttl.level(),
            Self::TransactAs(_) | Self::ReleaseHolder(_) | Self::Edit(_) => LEVEL_OF_NAMED_HOLDERS,
            Self::HolderRequest(_) | Self::AcquireOnce(_) => LEVEL_OF_HOLDER_RULES,
            Self::ForceRelease { target: ForceTarget::Waiter(_), .. } => LEVEL_OF_WAITER_REMOVAL,
            Self::Advance
            | Self::Attach { .. }
            | Self::Detach { .. }
            | Self::DetachAll
            | Self::Renew { .. }
            | Self::Release { .. }
            | Self::ForceRelease { .. }
            | Self::OpenSession(_)
            | Self::RenewSession { .. }
            | Self::CloseSession { .. }
            | Self::SetValue { .. }
            | Self::DeleteValue { .. }
            | Self::HandOver(_)
            | Self::PutRecord { .. } => 1,
        }
    }
}

/// A command together with the account whose quotas apply to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaCommand {
    /// The account of the client.
    pub account: Account,
    /// The command.
    pub request: Chargeable,
}

/// A client's quota account and its limits; `None` means unlimited. A changed quota applies from
/// the next request on and revokes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Represents the client's identity, which is not stored in the log.
    pub id: AccountId,
    /// How many leases the account may have, held or waiting. Closed locks count as leases. The
    /// account may leave [`VALUES_PER_QUOTA_LOCK`](crate::types::limits::VALUES_PER_QUOTA_LOCK)
    /// values for each.
    pub leases_max: Option<u32>,
    /// How many sessions it may have open.
    pub sessions_max: Option<u32>,
}

/// A command that can create leases, a session or a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Chargeable {
    /// Acquires a lock or joins its queue.
    Acquire(Acquire),
    /// Acquires multiple locks atomically.
    AcquireMany(AcquireMany),
    /// Gives a held lock to a new lease. The account gets the new lease even beyond its quota.
    HandOver(HandOver),
    /// Opens a session.
    OpenSession(OpenSession),
    /// Changes locks that are held with payloads.
    Transact(Txn),
    /// Writes the value of a lock, since level 5.
    SetValue {
        /// The lock.
        name: LockName,
        /// The lease that holds it.
        lease_id: LeaseId,
        /// The new value.
        value: Value,
    },
    /// Acquires or freezes locks with options, since level 5.
    AcquireWithOptions(Box<AcquireWithOptions>),
    /// Acquires locks for a named holder, or takes over a lock, since level 6.
    AcquireExtended(Box<AcquireExtended>),
    /// Gives a held lock to a named holder, since level 6. A new holder counts against the quota of
    /// sessions.
    HandOverTo(Box<HandOverTo>),
    /// Binds locks with payloads to a named holder, since level 6.
    TransactAs(Box<TransactAs>),
    /// Acquires locks for one tick, since level 7. The record of the tick counts as a value.
    AcquireOnce(Box<AcquireOnce>),
}

impl Chargeable {
    /// Returns the metadata of the leases or the session that the command creates.
    pub fn metadata_mut(&mut self) -> Option<&mut Metadata> {
        match self {
            Self::Acquire(it) => Some(&mut it.metadata),
            Self::AcquireMany(it) => Some(&mut it.metadata),
            Self::AcquireWithOptions(it) => Some(&mut it.request.metadata),
            Self::AcquireExtended(it) => Some(&mut it.asked.request.metadata),
            Self::AcquireOnce(it) => Some(&mut it.asked.request.metadata),
            Self::HandOver(it) => Some(&mut it.metadata),
            Self::HandOverTo(it) => Some(&mut it.hand_over.metadata),
            Self::OpenSession(it) => Some(&mut it.metadata),
            Self::Transact(_) | Self::TransactAs(_) | Self::SetValue { .. } => None,
        }
    }
}

/// A conditional multi-key transaction, for clients that identify a lock by name and payload and
/// keep no lease id. If any precondition fails, nothing changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// One operation per lock. Lock names and the lease ids of puts must be distinct.
    pub ops: Vec<TxnOp>,
    /// Published to watchers after the operations.
    pub messages: Vec<Message>,
}

/// One operation of a [`Txn`]: a precondition and a mutation for one lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnOp {
    /// The lock.
    pub name: LockName,
    /// The required state of the lock.
    pub precondition: Precondition,
    /// Applied if all preconditions of the transaction hold.
    pub mutation: Mutation,
}

/// The state that a transaction requires one of its locks to be in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Precondition {
    /// Free, or held with a payload.
    Anything,
    /// Free: an exclusive acquire that does not wait would be granted.
    Free,
    /// Held with a payload.
    Held,
    /// Held with this payload.
    Is(Payload),
    /// Free, or held with another payload.
    IsNot(Payload),
    /// Held under this token, with the payload at this version. Version 0 means a grant without a
    /// payload.
    Seen {
        /// The token of the grant.
        token: Token,
        /// See [`KeyView::Held`](crate::query::KeyView::Held).
        version: u32,
    },
    /// Held without a payload, or free but waited for or closed.
    Other,
}

/// The change that a transaction makes to one lock. Only [`Mutation::Nothing`] is allowed on a lock
/// that matches [`Precondition::Other`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// Only checks the precondition.
    Nothing,
    /// Holds the lock with this payload.
    Put(Put),
    /// Changes the payload or TTL of the current grant. Has no effect on a free lock.
    Write {
        /// `None` keeps the current payload.
        payload: Option<Payload>,
        /// The new time to live of the grant.
        ttl: NewTtl,
    },
    /// Ends the current grant. Has no effect on a free lock.
    Release,
}

/// A mutation that holds a lock with a payload. If the lock is held with the same payload, that
/// grant continues. If it is held with another payload, a new grant atomically replaces it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The lease id for a new grant, generated at random by the node that received the request.
    pub lease_id: LeaseId,
    /// A human-readable name of the client.
    pub owner: Owner,
    /// The payload with which the lock is held.
    pub payload: Payload,
    /// The time to live of the grant.
    pub ttl: NewTtl,
}

/// The TTL that a transaction sets on a lock that is held with a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewTtl {
    /// Keeps the deadline of the current grant, even if that grant is overwritten. On a free lock,
    /// the new grant does not expire.
    Keep,
    /// Without expiry.
    Never,
    /// Expires after this duration from now, even if that is before the current deadline.
    Ms(PayloadTtl),
}

/// A publish/subscribe message that is replicated through the log and delivered to the watchers on
/// every node. The state machine does not store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The channel that watchers subscribe to.
    pub channel: Payload,
    /// The message body.
    pub body: Payload,
}

/// The compare-and-set condition for writing a system record, which stores cluster data such as a
/// credential or a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordPrecondition {
    /// No condition.
    Anything,
    /// No record.
    Absent,
    /// The record has this revision.
    At(Revision),
}

/// A request for multiple locks, which are granted atomically or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireMany {
    /// One claim for each lock, in the order of the request. Their names and lease ids differ.
    pub claims: Vec<Claim>,
    /// A human-readable name of the client.
    pub owner: Owner,
    /// The lifetime of the leases.
    pub lifetime: LeaseLifetime,
    /// The maximum time in the queues. Zero means that the request never queues.
    pub wait: Wait,
    /// How long the waiter keeps its queue positions after losing its connection.
    pub grace: Grace,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
}

/// The replicated command that acquires one or more locks with [`AcquireOptions`], such as a
/// priority or a build number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireWithOptions {
    /// The locks and the client.
    pub request: AcquireMany,
    /// The options.
    pub options: AcquireOptions,
}

impl AcquireWithOptions {
    /// The lowest feature level that supports this request.
    pub(crate) fn level(&self) -> u16 {
        self.options.level().max(self.request.wait.level())
    }
}

/// One start of a scheduled job. Its locks are exclusive. It does not wait, but with a wait above
/// zero its request id is recorded even if a lock is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireOnce {
    /// The locks and their options.
    pub asked: AcquireWithOptions,
    /// The schedule and the time of this start.
    pub start: JobStart,
}

/// The schedule and the wall-clock start time of one run of a scheduled job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStart {
    /// The time between two ticks.
    pub period: Period,
    /// The wall clock of the scheduler, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// The per-lock part of a request: one lock, its mode and the id of the lease to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Generated at random by the node that received the request.
    pub lease_id: LeaseId,
    /// The lock.
    pub name: LockName,
    /// Exclusive, shared or with permits.
    pub mode: Mode,
    /// How long the lock stays closed if the holder is lost.
    pub lock_delay: LockDelay,
}

/// A request to transfer a held lock atomically to a new lease of another client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOver {
    /// The current lease, which ends.
    pub lease_id: LeaseId,
    /// The id of the new lease, generated at random by the node that received the request.
    pub new_lease_id: LeaseId,
    /// The owner of the new lease.
    pub owner: Owner,
    /// The lifetime of the new lease.
    pub lifetime: LeaseLifetime,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
}

/// The replicated command that acquires a single lock, or joins its wait queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// Generated at random by the node that received the request.
    pub lease_id: LeaseId,
    /// The lock.
    pub name: LockName,
    /// A human-readable name of the client.
    pub owner: Owner,
    /// Exclusive, shared or with permits.
    pub mode: Mode,
    /// The lifetime of the lease.
    pub lifetime: LeaseLifetime,
    /// The maximum time in the queue. Zero means that the request never queues.
    pub wait: Wait,
    /// How long the waiter keeps its queue position after losing its connection.
    pub grace: Grace,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
    /// How long the lock stays closed if the holder is lost.
    pub lock_delay: LockDelay,
}

/// Determines when a lease expires: by its own TTL, never, or with a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseLifetime {
    /// Expires unless it is renewed within this TTL.
    Ttl(Ttl),
    /// Never expires, and ends only by a release or a force release. Clients must request this
    /// explicitly.
    Forever,
    /// Expires with this session.
    Session(SessionId),
}

/// The lock mode, which determines which clients may hold a lock at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// One holder.
    Exclusive,
    /// Any number of shared holders.
    Shared,
    /// A counting semaphore: the holders' permits must together stay within the limit. The latest
    /// request that is willing to wait sets the limit.
    Permits(Permits),
}

/// Selects the grants that a force release revokes, or the waiter that it removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForceTarget {
    /// The grant with this token. If that has ended already, nothing changes.
    Token(Token),
    /// Every holder.
    All,
    /// The waiter with this id, since level 7. If it has left the queue or has been granted the
    /// lock, nothing changes. The command's lock-delay is ignored, because a waiter does no work.
    Waiter(WaiterId),
}

impl fmt::Display for ForceTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(token) => write!(f, "token {}", token.0),
            Self::All => f.write_str("all"),
            Self::Waiter(id) => write!(f, "waiter {id}"),
        }
    }
}

/// A request to open a session, whose leases all share one TTL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// Generated at random by the node that received the request.
    pub session_id: SessionId,
    /// A human-readable name of the client.
    pub owner: Owner,
    /// How long the session and its leases live without a renewal.
    pub ttl: Ttl,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
}
