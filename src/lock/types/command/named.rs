//! What clients ask of named holders, take-overs and edits. Persisted in the log: append variants, never reorder them.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::command::{AcquireWithOptions, HandOver, Txn};
use crate::types::feature_level::{LEVEL_OF_HOLDER_RULES, LEVEL_OF_NAMED_HOLDERS};
use crate::types::ids::{AccountId, HolderName, LeaseId, LockName, Reason, RequestId, Token};
use crate::types::time::{HolderTtl, MaxHold};

/// The key under which the metadata of a lease show the name of its holder. No rule reads it.
pub const HOLDER_KEY: &str = "oarlock.as";

/// A named holder. Two identities that use the same name are two holders.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HolderId {
    /// Stands for the name of the client's credential; `None` without access control. A node sets it, never a client.
    pub identity: Option<AccountId>,
    /// The name that the client chose.
    pub name: HolderName,
}

/// What a lease is to its holder. Persisted within the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HolderRole {
    /// Outlives its client, and ends when the TTL of the holder runs out.
    Kept {
        /// Whether it waits without a connection and without a deadline of its own.
        is_background: bool,
    },
    /// An ordinary lease with its own TTL. It keeps the holder alive.
    Inside,
    /// Holds with a payload. It ends with the holder and does not keep it alive.
    Bound {
        /// Whether it ends with the last inside lease that the holder holds.
        ends_with_inside: bool,
    },
    /// A kept lease to which the TTL of its holder does not apply. Since level 7.
    Pinned {
        /// As in [`HolderRole::Kept`].
        is_background: bool,
    },
    /// An inside lease of a command that inherited the name from its environment. It joins only a
    /// kept lease or the lease of an enclosing command. Since level 7.
    Inherited {
        /// The lease with which an enclosing command held this lock when the request arrived.
        enclosing: Option<LeaseId>,
    },
    /// A waiting inside lease that may only join a grant of its holder. It becomes
    /// [`HolderRole::Inside`] when it does, and expires if the holder loses the lock. Since level 7.
    JoinOnly,
}

/// How long a holder lives without a use of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewHolderTtl {
    /// As long as before. A new holder does not expire.
    Keep,
    /// Without expiry.
    Never,
    /// This long from now, even if that is earlier than the present deadline.
    Ms(HolderTtl),
    /// The client names no TTL. A repeat changes neither TTL nor end, and new leases get the TTL of
    /// the holder or the default one. Since level 7.
    Default,
    /// The requested leases live at least this long, and no others expire earlier. Since level 7.
    AtLeast(HolderTtl),
    /// The requested leases have no TTL, and the others keep theirs. Since level 7.
    Exempt,
}

impl NewHolderTtl {
    /// Whether the client sets the TTL of all kept leases of the holder.
    pub(crate) fn is_explicit(self) -> bool {
        matches!(self, Self::Never | Self::Ms(_))
    }

    /// Whether it can change a TTL that the holder's other leases have.
    pub fn affects_other_leases(self) -> bool {
        self.is_explicit() || matches!(self, Self::AtLeast(_))
    }

    /// The lowest level whose builds can decode it.
    pub(crate) fn level(self) -> u16 {
        match self {
            Self::Keep | Self::Never | Self::Ms(_) => LEVEL_OF_NAMED_HOLDERS,
            Self::Default | Self::AtLeast(_) | Self::Exempt => LEVEL_OF_HOLDER_RULES,
        }
    }
}

/// A request for locks with what level 6 adds: a named holder, a take-over, or a number of locks from a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquireExtended {
    /// The locks and their terms.
    pub asked: AcquireWithOptions,
    /// The holder that gets the leases.
    pub holder: Option<AsHolder>,
    /// Set if the present holders of the lock have to go.
    pub take_over: Option<TakeOver>,
    /// How many locks a request for [any](crate::types::acquire_options::AcquireOptions::is_any) of several needs, if more than one.
    pub any_count: Option<u8>,
}

impl AcquireExtended {
    /// The lowest level whose builds can decode it.
    pub(crate) fn level(&self) -> u16 {
        let of_holder = match self.holder.as_ref().map(|holder| &holder.kind) {
            None | Some(LeaseKind::Inside) => LEVEL_OF_NAMED_HOLDERS,
            Some(LeaseKind::Kept { ttl, .. }) => ttl.level(),
            Some(LeaseKind::Inherited { .. }) => LEVEL_OF_HOLDER_RULES,
        };
        of_holder.max(self.asked.level())
    }
}

/// The part of a request that names its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AsHolder {
    /// The holder. The request opens it if it does not exist.
    pub id: HolderId,
    /// The kind of the new leases.
    pub kind: LeaseKind,
    /// Rejects the request unless the holder has the locks already.
    pub only_if_held: bool,
}

/// The kind of lease that a holder asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseKind {
    /// See [`HolderRole::Kept`]. The term of the request is [`Forever`](crate::types::command::LeaseLifetime::Forever).
    Kept {
        /// The TTL of the holder from now on.
        ttl: NewHolderTtl,
        /// Whether the request waits in the background. Its wait does not count then.
        is_background: bool,
    },
    /// See [`HolderRole::Inside`]. The term of the request is a [`Ttl`](crate::types::command::LeaseLifetime::Ttl).
    Inside,
    /// See [`HolderRole::Inherited`]. The term is as for [`LeaseKind::Inside`]. Since level 7.
    Inherited {
        /// The leases of the commands that enclose this one.
        enclosing: Vec<LeaseId>,
    },
}

/// Puts a request for one lock at the front of its queue, and forces the present holders out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    /// Sent to watchers and kept in the history, as the reason of a force release is.
    pub reason: Reason,
    /// Opens the lock at once. Otherwise it stays closed for as long as its former holders rely on it.
    pub is_now: bool,
}

/// Gives a held lock to a kept lease of a named holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOverTo {
    /// The lease and its successor, whose term is [`Forever`](crate::types::command::LeaseLifetime::Forever).
    pub hand_over: HandOver,
    /// The holder. The hand-over opens it if it does not exist.
    pub holder: HolderId,
    /// The TTL of the holder from now on.
    pub ttl: NewHolderTtl,
}

/// A transaction whose new grants are bound to a holder that exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactAs {
    /// The steps.
    pub transact: Txn,
    /// The holder.
    pub holder: HolderId,
}

/// Starts the TTL of a holder again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewHolder {
    /// The holder.
    pub holder: HolderId,
    /// The TTL from now on.
    pub ttl: NewHolderTtl,
    /// Rejects the renewal unless the holder has this lock.
    pub lock: Option<LockName>,
}

/// Ends the leases of a holder, held or waiting. May be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseHolder {
    /// The holder.
    pub holder: HolderId,
    /// Ends only the leases on this lock.
    pub lock: Option<LockName>,
}

/// An operation by name with a request id, so that it can be retried. Since level 7.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRequest {
    /// A second request with this id changes nothing (P7).
    pub request_id: RequestId,
    /// The operation.
    pub action: HolderAction,
}

/// The operation of a [`HolderRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HolderAction {
    /// Renews the holder.
    Renew(RenewHolder),
    /// Ends its leases.
    Release(ReleaseHolder),
    /// Ends only its kept leases that wait without their connection or are still unclaimed.
    ReleaseAbandoned(ReleaseHolder),
}

/// Changes the end or the reason of a held lease. Its token stays.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edit {
    /// The lease.
    pub target: EditTarget,
    /// When it ends, however often it is renewed.
    pub end: NewEnd,
    /// Replaces `reason` in its metadata.
    pub reason: Option<Reason>,
}

/// How an edit names its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EditTarget {
    /// By the id that only its client knows.
    Lease(LeaseId),
    /// A freeze of any client.
    Freeze {
        /// The name under which the freeze is [kept](LockName::of_freeze).
        name: LockName,
        /// The token of the freeze.
        token: Token,
    },
}

/// The longest hold of a lease after an edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewEnd {
    /// As before.
    Keep,
    /// None. A TTL still counts.
    Never,
    /// This long from now.
    After(MaxHold),
}
