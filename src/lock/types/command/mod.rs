//! The commands that a log entry can carry. They are persisted and sent between nodes: append
//! variants and fields, never reorder them. `level` says which rules an entry was written for.

pub(crate) mod named;

use alloc::boxed::Box;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::acquire_options::AcquireOptions;
use crate::types::command::named::{
    AcquireExtended, Edit, HandOverTo, HolderRequest, ReleaseHolder, RenewHolder, TransactAs,
};
use crate::types::feature_level::LEVEL_OF_TRANSACTIONS;
use crate::types::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, Payload, Permits, Reason, RecordKey,
    RecordValue, RequestId, Revision, SessionId, Token, Value,
};
use crate::types::time::{Grace, LeaseTime, LockDelay, PayloadTtl, Period, Ttl, Wait};

pub use crate::types::feature_level::{
    LEVEL, LEVEL_OF_HOLDER_RULES, LEVEL_OF_NAMED_HOLDERS, LEVEL_OF_NAMED_OPENING, LEVEL_OF_QUOTAS,
    LEVEL_OF_STORED_DELAYS, LEVEL_OF_TERMS, LEVEL_OF_WHOLE_QUOTAS,
};

/// One log entry: many commands, each with the lease time at which the leader received it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Feature version: `apply` follows the rules of this level.
    pub level: u16,
    /// Wall clock of the leader in milliseconds since 1970; for display only, no rule reads it.
    pub wall_ms: u64,
    /// The commands in the order of their receipt; stamps do not decrease.
    pub commands: Vec<(LeaseTime, Command)>,
}

/// One request to the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Moves the lease clock and does nothing else.
    Advance,
    /// Takes a lock or joins its queue.
    Acquire(Acquire),
    /// The waiter's connection is back, so a grant no longer has to be claimed.
    Attach {
        /// The waiter.
        lease_id: LeaseId,
    },
    /// The waiter's connection is gone: its grace begins. Has no effect on a holder.
    Detach {
        /// The waiter.
        lease_id: LeaseId,
    },
    /// First command of each leadership. No connection to the old leader is known to be alive, so
    /// all waiters are detached.
    DetachAll,
    /// Sets the lease's deadline to now + TTL; never shortens it.
    Renew {
        /// The lease to keep.
        lease_id: LeaseId,
    },
    /// Ends a held lease, or leaves the queue.
    Release {
        /// The lease to end, or the place in the queue to leave.
        lease_id: LeaseId,
    },
    /// Takes the lock from one grant or from all its holders; waiters stay. From level 2 on, a
    /// force release of all holders also opens a closed lock, or closes it for another time.
    ForceRelease {
        /// The lock.
        name: LockName,
        /// Which of its grants.
        target: ForceTarget,
        /// Sent to watchers and kept in the history.
        reason: Reason,
        /// How long the lock stays closed. `None` closes it for what remained of the lease, and
        /// leaves a lock without holders as it is.
        lock_delay: Option<LockDelay>,
    },
    /// Opens a session.
    OpenSession(OpenSession),
    /// Renews all leases of a session at once.
    RenewSession {
        /// The session to keep.
        session_id: SessionId,
    },
    /// Ends a session and all its leases.
    CloseSession {
        /// The session to end.
        session_id: SessionId,
    },
    /// Writes the lock's value. Only the holder may.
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
    /// Takes multiple locks in one decision, or joins all their queues at once.
    AcquireMany(AcquireMany),
    /// Gives a held lock to a new lease, with a new token and without a gap.
    HandOver(HandOver),
    /// Writes or deletes a system record, if it is as expected.
    PutRecord {
        /// The key of the record.
        key: RecordKey,
        /// `None` deletes it.
        value: Option<RecordValue>,
        /// The condition on the present record.
        expected: RecordPrecondition,
    },
    /// Changes locks that are held with payloads: all of them, or none.
    Transact(Txn),
    /// Creates leases or a session that count against the quotas of an account.
    Charged(Box<QuotaCommand>),
    /// Takes locks or freezes them, with terms such as a build number.
    AcquireWithOptions(Box<AcquireWithOptions>),
    /// Takes locks for a named holder, or takes a lock over.
    AcquireExtended(Box<AcquireExtended>),
    /// Gives a held lock to a named holder.
    HandOverTo(Box<HandOverTo>),
    /// Changes locks that are held with payloads, and binds the new grants to a named holder.
    TransactAs(Box<TransactAs>),
    /// Starts the TTL of a named holder again.
    RenewHolder(Box<RenewHolder>),
    /// Ends the leases of a named holder.
    ReleaseHolder(Box<ReleaseHolder>),
    /// Changes the end or the reason of a held lease.
    Edit(Box<Edit>),
    /// Renews or releases a named holder, at most once for each request id.
    HolderRequest(Box<HolderRequest>),
    /// Acquires locks for one start of a scheduled job, unless its tick has already run.
    AcquireOnce(Box<AcquireOnce>),
}

impl Command {
    /// Charges an account for the leases, sessions and values that this command creates. A command
    /// that creates none stays as it is.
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

    /// The lowest level whose builds can read this command. An entry that carries it needs that
    /// level.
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

/// A request, and the account whose quotas it counts against.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaCommand {
    /// The account of the client.
    pub account: Account,
    /// What the client wants.
    pub request: Chargeable,
}

/// An account and its quotas, of which `None` allows any number. A new quota applies from the next
/// request on and ends nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Stands for the identity of the client, which the log does not know.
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
    /// Takes a lock or joins its queue.
    Acquire(Acquire),
    /// Takes multiple locks in one decision.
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
        /// What the lock carries from then on.
        value: Value,
    },
    /// Takes or freezes locks with terms, since level 5.
    AcquireWithOptions(Box<AcquireWithOptions>),
    /// Takes locks for a named holder, or takes a lock over, since level 6.
    AcquireExtended(Box<AcquireExtended>),
    /// Gives a held lock to a named holder, since level 6. A new holder counts against the quota of
    /// sessions.
    HandOverTo(Box<HandOverTo>),
    /// Binds locks with payloads to a named holder, since level 6.
    TransactAs(Box<TransactAs>),
    /// Acquires locks for one tick, since level 7. The record of the tick counts as a value.
    AcquireOnce(Box<AcquireOnce>),
}

/// One step for each of multiple locks, for clients that know a lock by its name and payload and
/// keep no lease id. If one expectation fails, nothing changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Their names differ, and so do the lease ids of their puts.
    pub steps: Vec<TxnOp>,
    /// Sent to watchers after the steps.
    pub messages: Vec<Message>,
}

/// What happens to one lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnOp {
    /// The lock.
    pub name: LockName,
    /// The condition on the present state of the lock.
    pub expect: Precondition,
    /// What is done to it.
    pub change: Mutation,
}

/// How a step expects its lock to be.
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
    /// Held under this token, with the payload as it was at this version. Version 0 stands for a
    /// grant without a payload.
    Seen {
        /// The token of the grant.
        token: Token,
        /// See [`KeyView::Held`](crate::query::KeyView::Held).
        version: u32,
    },
    /// Held without a payload, or free but waited for or closed.
    Other,
}

/// What a step does to its lock. Only [`Mutation::Nothing`] is possible where
/// [`Precondition::Other`] holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// The step only expects something.
    Nothing,
    /// Holds the lock with this payload.
    Put(Put),
    /// Changes payload or TTL of the present grant. Has no effect on a free lock.
    Write {
        /// `None` keeps the present payload.
        payload: Option<Payload>,
        /// The new time to live of the grant.
        ttl: NewTtl,
    },
    /// Ends the present grant. Has no effect on a free lock.
    Release,
}

/// Holds a lock with a payload. If the lock is held with an equal payload, that grant goes on. If
/// it is held with another payload, that grant ends and a new one begins in the same step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The lease id of a new grant. Generated at random by the node that received the request.
    pub lease_id: LeaseId,
    /// A human-readable name of the client.
    pub owner: Owner,
    /// The payload with which the lock is held.
    pub payload: Payload,
    /// The time to live of the grant.
    pub ttl: NewTtl,
}

/// How long a lock is held with a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewTtl {
    /// Keeps the deadline of the present grant, also if that is overwritten. On a free lock:
    /// without expiry.
    Keep,
    /// Without expiry.
    Never,
    /// This long from now, even if that is earlier than the present deadline.
    Ms(PayloadTtl),
}

/// A message to watchers. The cluster does not keep it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The channel that watchers subscribe to.
    pub channel: Payload,
    /// The text of the message.
    pub text: Payload,
}

/// The condition on a record. If it fails, the change is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordPrecondition {
    /// No condition.
    Anything,
    /// No record.
    Absent,
    /// The record has this revision.
    At(Revision),
}

/// The claims of one client on multiple locks: all are granted in one step, or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireMany {
    /// One claim for each lock, in the order of the request. Their names and lease ids differ.
    pub claims: Vec<Claim>,
    /// A human-readable name of the client.
    pub owner: Owner,
    /// How the leases stay alive.
    pub term: LeaseLifetime,
    /// The longest time in the queues. Zero means that the request never queues.
    pub wait: Wait,
    /// How long the waiter keeps its places in the queues after its connection is gone.
    pub grace: Grace,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
}

/// A request with terms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireWithOptions {
    /// The locks, and who wants them.
    pub request: AcquireMany,
    /// What the client asks for besides.
    pub terms: AcquireOptions,
}

impl AcquireWithOptions {
    /// The lowest feature level that supports it.
    pub(crate) fn level(&self) -> u16 {
        self.terms.level().max(self.request.wait.level())
    }
}

/// One start of a scheduled job. Its locks are exclusive. It does not wait, but with a wait above
/// zero its request id is recorded even if a lock is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireOnce {
    /// The locks and their terms.
    pub asked: AcquireWithOptions,
    /// The schedule and the time of this start.
    pub start: JobStart,
}

/// When a scheduler started a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStart {
    /// The time between two ticks.
    pub period: Period,
    /// The wall clock of the scheduler, in milliseconds since 1970.
    pub wall_ms: u64,
}

/// One lock of a request for several.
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

/// Gives a held lock to a new lease of another client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOver {
    /// The lease that holds; it ends.
    pub lease_id: LeaseId,
    /// The lease that holds from then on. Generated at random by the node that received the
    /// request.
    pub new_lease_id: LeaseId,
    /// The owner of the new lease.
    pub owner: Owner,
    /// How the new lease stays alive.
    pub term: LeaseLifetime,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
}

/// The claim of one client on one lock.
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
    /// How the lease stays alive.
    pub term: LeaseLifetime,
    /// The longest time in the queue. Zero means that the request never queues.
    pub wait: Wait,
    /// How long the waiter keeps its place in the queue after its connection is gone.
    pub grace: Grace,
    /// The idempotency key: a retry with the same id has no second effect (P7).
    pub request_id: Option<RequestId>,
    /// Displayed to other clients along with the owner.
    pub metadata: Metadata,
    /// How long the lock stays closed if the holder is lost.
    pub lock_delay: LockDelay,
}

/// How a lease stays alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseLifetime {
    /// By renewals of its own.
    Ttl(Ttl),
    /// Without expiry, until it is released or forced. Clients have to ask for this explicitly.
    Forever,
    /// As long as its session lives.
    Session(SessionId),
}

/// Which clients may hold the lock at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// One holder.
    Exclusive,
    /// Any number of shared holders.
    Shared,
    /// Several holders whose permits together stay within the limit. The latest request that could
    /// wait sets it.
    Permits(Permits),
}

/// Which grants a force release ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForceTarget {
    /// The grant with this token. If that has ended already, nothing changes.
    Token(Token),
    /// Every holder.
    All,
}

/// Opens a session.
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
