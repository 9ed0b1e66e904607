//! The parts of commands for named holders, take-overs and edits. The [parent module](super)
//! explains which of these types can change.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::ids::{AccountId, HolderName, LeaseId, LockName, Reason, RequestId, Token};
use crate::types::time::{HolderTtl, MaxHold};

/// The metadata key that shows the name of a lease's holder. No rule reads it.
pub const HOLDER_KEY: &str = "oarlock.as";

/// Identifies a named holder. The same name under two identities denotes two holders.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HolderId {
    /// Represents the name of the client's credential; `None` without access control. Set by the
    /// node, never by the client.
    pub identity: Option<AccountId>,
    /// The name that the client chose.
    pub name: HolderName,
}

/// The kind of a named holder's lease, which determines its lifetime. Persisted within the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HolderRole {
    /// A persistent lease: it outlives its client and expires with the TTL of the holder.
    Persistent {
        /// Whether it waits without a connection and without a deadline of its own.
        is_background: bool,
    },
    /// A command-scoped lease with its own TTL. It keeps the holder alive.
    CommandScoped,
    /// A lease with a payload. It ends with the holder and does not keep it alive.
    Bound {
        /// Whether it ends with the last command-scoped lease that the holder holds.
        ends_with_commands: bool,
    },
    /// A persistent lease to which the TTL of its holder does not apply. Since level 7.
    Pinned {
        /// As in [`HolderRole::Persistent`].
        is_background: bool,
    },
    /// A command-scoped lease of a command that inherited the name from its environment. It joins
    /// only a persistent lease or the lease of an enclosing command. Since level 7.
    Inherited {
        /// The lease with which an enclosing command held this lock when the request arrived.
        enclosing: Option<LeaseId>,
    },
    /// A waiting command-scoped lease that may only join a grant of its holder. It becomes
    /// [`HolderRole::CommandScoped`] when it does, and expires if the holder loses the lock. Since
    /// level 7.
    JoinOnly,
}

/// The effect of a request on the TTL of a named holder, which is how long the holder lives without
/// being used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewHolderTtl {
    /// Leaves the TTL unchanged. A new holder does not expire.
    Keep,
    /// Without expiry.
    Never,
    /// Expires after this duration from now, even if that is before the current deadline.
    Ms(HolderTtl),
    /// The client specifies no TTL. A duplicate changes neither the TTL nor the maximum hold time,
    /// and new leases get the holder's TTL or the default. Since level 7.
    Default,
    /// The requested leases live at least this long, and no others expire earlier. Since level 7.
    AtLeast(HolderTtl),
    /// The requested leases have no TTL, and the others keep theirs. Since level 7.
    Exempt,
}

impl NewHolderTtl {
    /// Whether the client sets the TTL of all persistent leases of the holder.
    pub(crate) fn is_explicit(self) -> bool {
        matches!(self, Self::Never | Self::Ms(_))
    }

    /// Whether it can change a TTL that the holder's other leases have.
    pub fn affects_other_leases(self) -> bool {
        self.is_explicit() || matches!(self, Self::AtLeast(_))
    }
}

/// The part of a lock request that specifies its named holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AsHolder {
    /// The holder, which is created if it does not exist.
    pub id: HolderId,
    /// The kind of the new leases.
    pub kind: LeaseKind,
    /// Rejects the request unless the holder has the locks already.
    pub only_if_held: bool,
}

/// The kind of lease that a named holder requests in an acquire command. It determines how the
/// lease stays alive, for example until the holder's TTL expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseKind {
    /// See [`HolderRole::Persistent`]. The lifetime of the request must be
    /// [`Forever`](crate::command::LeaseLifetime::Forever).
    Persistent {
        /// The TTL of the holder from now on.
        ttl: NewHolderTtl,
        /// Whether the request waits without a connection, in which case its maximum wait is
        /// ignored.
        is_background: bool,
    },
    /// See [`HolderRole::CommandScoped`]. The lifetime of the request must be a
    /// [`Ttl`](crate::command::LeaseLifetime::Ttl).
    CommandScoped,
    /// See [`HolderRole::Inherited`]. The lifetime is as for [`LeaseKind::CommandScoped`]. Since
    /// level 7.
    Inherited {
        /// The leases of the commands that enclose this one.
        enclosing: Vec<LeaseId>,
    },
}

/// Revokes the current holders of a lock and puts the request at the front of its queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    /// Sent to watchers and kept in the history, as the reason of a force release is.
    pub reason: Reason,
    /// Reopens the lock immediately. Otherwise it stays closed while the previous holders may still
    /// be working.
    pub reopens_immediately: bool,
}

/// The named holder to which a hand-over gives its lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivingHolder {
    /// The holder, which is created if it does not exist.
    pub id: HolderId,
    /// The TTL of the holder from now on.
    pub ttl: NewHolderTtl,
}

/// A request to restart the TTL of a named holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewHolder {
    /// The holder.
    pub holder: HolderId,
    /// The TTL from now on.
    pub ttl: NewHolderTtl,
    /// Rejects the renewal unless the holder has this lock.
    pub lock: Option<LockName>,
    /// The idempotency key: a retry with the same id has no second effect (P7). Since level 7.
    pub request_id: Option<RequestId>,
}

/// A request to release the held and waiting leases of a named holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseHolder {
    /// The holder.
    pub holder: HolderId,
    /// Ends only the leases on this lock.
    pub lock: Option<LockName>,
    /// Ends only the persistent leases that wait without their connection or are still unclaimed.
    /// Requires a request id.
    pub only_abandoned: bool,
    /// The idempotency key: a retry with the same id has no second effect (P7). Since level 7.
    pub request_id: Option<RequestId>,
}

/// A request to change the maximum hold time or the reason of a held lease. The token does not
/// change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edit {
    /// The lease.
    pub target: EditTarget,
    /// The new maximum hold time.
    pub end: NewEnd,
    /// Replaces `reason` in its metadata.
    pub reason: Option<Reason>,
}

/// Identifies the lease or freeze whose end or reason an [`Edit`] command changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EditTarget {
    /// By lease id, which only its client has.
    Lease(LeaseId),
    /// A freeze of any client.
    Freeze {
        /// The name under which the freeze is [kept](LockName::of_freeze).
        name: LockName,
        /// The token of the freeze.
        token: Token,
    },
}

/// The maximum hold time of a lease after an [`Edit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewEnd {
    /// Unchanged.
    Keep,
    /// No maximum. A TTL still applies.
    Never,
    /// This long from now.
    After(MaxHold),
}
