//! The JSON of the native HTTP API, shared by server and client.
//!
//! Requests refuse unknown fields and duplicate keys, so that a misspelt `ttl_ms` is never a
//! silent default. Answers are read leniently: a newer server may say more than this client knows.

mod cluster;
mod holders;
mod many;
mod members;
mod mode;
mod overview;
mod plans;
mod problem;
mod records;
#[cfg(feature = "schema")]
mod schema;
mod sessions;
mod terms;
mod ticks;
mod tokens;
mod wanted;

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use cluster::{
    BackupProgress, Cluster, Leader, LeaderRequest, Level, LevelHold, Member, Stoppage, Stoppages,
};
pub use holders::{
    BACKGROUND_KEY, EditFreezeRequest, EditLeaseRequest, HOLDER_KEY, HolderLease, HolderPlace,
    HolderReleased, NamedHolder, Queued, ReleaseHolderRequest, ReleasedLock, RenewHolderRequest,
    TtlScope, WhoAmI, who,
};
pub use many::{AcquireManyRequest, ClaimRequest, HandOverRequest, Leases};
pub use members::{Invitation, InvitationRequest, Members, MembersChanged, ReplaceRequest};
pub use mode::Mode;
pub use overview::{LongestWait, Overview, OverviewLock};
pub use plans::{Plan, PlanRemoved, PlanState, PlannedWindow};
pub use problem::{CycleStep, Fate, Problem, ProblemExtensions};
pub use records::{History, PastGrant, RecentGrants, Value, ValueDeleted, ValueRequest};
pub use sessions::{Session, SessionClosed, SessionRequest};
pub use terms::{
    Freeze, FreezeRequest, Freezes, Frozen, InspectedLock, LiftRequest, Lifted, ListedLocks,
    Running, Terms, WithTerms,
};
pub use ticks::{ONCE_KEY, Once, Tick};
pub use tokens::{
    AccessToken, AccessTokenInfo, AccessTokenRequest, AccessTokenRevoked, AccessTokens,
    FirstTokenRequest,
};
pub use wanted::{DryRun, Obstacle, Wanted};

/// Free texts that the holder wants others to see.
pub type Metadata = BTreeMap<String, String>;

/// How long a lease lives: absent, `null` (no expiry, asked for explicitly) or milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TtlMs {
    /// Not said, as for a lock in a session.
    #[default]
    Absent,
    /// No expiry.
    Forever,
    /// This many milliseconds without a renewal.
    Ms(u64),
}

impl TtlMs {
    /// For `skip_serializing_if`.
    fn is_absent(&self) -> bool {
        *self == Self::Absent
    }
}

impl Serialize for TtlMs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Absent | Self::Forever => serializer.serialize_unit(),
            Self::Ms(ms) => serializer.serialize_u64(*ms),
        }
    }
}

impl<'de> Deserialize<'de> for TtlMs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TtlVisitor;
        impl Visitor<'_> for TtlVisitor {
            type Value = TtlMs;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("ttl_ms as a whole number of milliseconds, or null for no expiry")
            }

            fn visit_unit<E: de::Error>(self) -> Result<TtlMs, E> {
                Ok(TtlMs::Forever)
            }

            fn visit_u64<E: de::Error>(self, ms: u64) -> Result<TtlMs, E> {
                Ok(TtlMs::Ms(ms))
            }
        }
        deserializer.deserialize_any(TtlVisitor)
    }
}

/// Reads an object of texts and refuses a key that comes twice, which serde's own map would not.
fn metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Metadata>, D::Error> {
    struct Pairs;
    impl<'de> Visitor<'de> for Pairs {
        type Value = Option<Metadata>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("metadata as an object of strings")
        }

        fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Self::Value, A::Error> {
            let mut map = Metadata::new();
            while let Some((key, value)) = pairs.next_entry::<String, String>()? {
                if map.insert(key, value).is_some() {
                    return Err(de::Error::custom("a key of metadata comes twice"));
                }
            }
            Ok(Some(map))
        }
    }
    deserializer.deserialize_any(Pairs)
}

/// Body of `POST /v1/locks/{name}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AcquireRequest {
    /// Who asks, for people; needed without a session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// How long the lease lives without a renewal, `null` for no expiry; needed without a session.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    pub ttl_ms: TtlMs,
    /// How long to stand in the queue; without it the answer comes at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// How to hold the lock; exclusively if not said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// With mode `permits`: how many, 1 if not said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u64>,
    /// With mode `permits`: how many there are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// How long the lock stays closed if this holder is lost rather than released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
    /// The session that the lease lives with, instead of a TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// A UUID with hyphens; also as the `Idempotency-Key` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// How long a waiter keeps its place when its connection is gone; 5 s if not said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// Texts that others see with the owner.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "metadata")]
    pub metadata: Option<Metadata>,
}

/// A held lease, as its holder sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Lease {
    /// The right to renew and release the lock: a secret.
    pub lease_id: String,
    /// The name of the lock.
    pub lock: String,
    /// How the lock is held.
    pub mode: Mode,
    /// How many permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// How many permits there are, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Who holds the lock, for people.
    pub owner: String,
    /// The fencing token: greater than that of every earlier grant.
    pub token: u64,
    /// `None` for a lease without expiry.
    pub ttl_ms: Option<u64>,
    /// How long the lease lives unless it is renewed; `None` without expiry.
    pub remaining_ms: Option<u64>,
    /// How long the request waited for the lock.
    pub waited_ms: u64,
    /// The session that the lease lives with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// Texts that others see with the owner.
    #[serde(default)]
    pub metadata: Metadata,
}

/// Answer of `GET /v1/leases/{id}`; a lease that ended is a problem `lease-gone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum LeaseState {
    /// The lock is held.
    Held(Lease),
    /// The request stands in the queue.
    Waiting {
        /// The right to leave the queue: a secret.
        lease_id: String,
        /// The name of the lock.
        lock: String,
        /// Who waits, for people.
        owner: String,
        /// How the lock was asked for.
        mode: Mode,
        /// 1 for the next in line.
        position: u64,
        /// For how long it has waited.
        waiting_ms: u64,
    },
}

/// An answer that may come from a node's own state, with its age if so.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Aged<T> {
    /// The answer itself.
    #[serde(flatten)]
    pub body: T,
    /// How old a stale answer may be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
}

/// Answer of `DELETE /v1/leases/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Released {
    /// Always true.
    pub released: bool,
    /// The lease that ended.
    pub lease_id: String,
    /// The name of the lock.
    pub lock: String,
    /// `None` if it was still waiting.
    pub token: Option<u64>,
}

/// A holder as others see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Holder {
    /// Who holds the lock, for people.
    pub owner: String,
    /// How the lock is held.
    pub mode: Mode,
    /// How many permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// How many permits there are, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// The fencing token of the grant.
    pub token: u64,
    /// Wall clock of the grant, for people; RFC 3339.
    pub since: String,
    /// For how long the lock is or was held.
    pub held_ms: u64,
    /// Since the last renewal, or the grant.
    #[serde(default)]
    pub renewed_ms_ago: u64,
    /// `None` for a lease without expiry.
    pub remaining_ms: Option<u64>,
    /// Whether the lease lives with a session.
    pub in_session: bool,
    /// Texts that others see with the owner.
    #[serde(default)]
    pub metadata: Metadata,
}

/// A waiter as others see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Waiter {
    /// Who waits, for people.
    pub owner: String,
    /// How the lock was asked for.
    pub mode: Mode,
    /// How many permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// 1 for the next in line.
    pub position: u64,
    /// For how long it has waited.
    pub waiting_ms: u64,
    /// Whether its connection is known to live.
    pub attached: bool,
    /// Texts that others see with the owner.
    #[serde(default)]
    pub metadata: Metadata,
}

/// Answer of `GET /v1/locks/{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Lock {
    /// The name of the lock.
    pub lock: String,
    /// Whether a client holds it.
    pub held: bool,
    /// Who holds it; the first of them if there are many.
    pub holders: Vec<Holder>,
    /// How many hold it.
    pub holder_count: u64,
    /// Who waits, in order; the first of them if there are many.
    pub waiters: Vec<Waiter>,
    /// How many requests wait.
    pub queue_length: u64,
    /// The newest token of this lock while it is remembered.
    pub last_token: Option<u64>,
    /// No token above it was ever granted, to any lock.
    pub token_ceiling: u64,
    /// When it last changed; `None` for a lock that is not in use.
    pub revision: Option<u64>,
    /// What a request would have to wait for now; only when one lock is inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<Why>,
    /// The value that the lock carries; not in listings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// How old a stale answer may be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
}

/// What stands between a request and its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// Others hold it.
    Held,
    /// It is free for the first in the queue.
    Queue,
    /// It stays closed for a while: its last holder was lost, or it is frozen.
    LockDelay,
    /// Nothing.
    Free,
}

/// Why a lock cannot be had now, for people and programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Why {
    /// For programs.
    pub cause: Cause,
    /// The cause as a sentence for people. Its wording may change.
    pub text: String,
    /// Who holds the lock; the first of them if there are many.
    pub holders: Vec<Holder>,
    /// Waiters that would be served first.
    pub ahead: u64,
    /// While the lock is in its lock-delay.
    pub reopens_in_ms: Option<u64>,
    /// A guess from the recent hold times; `None` while nothing is known.
    pub estimate_ms: Option<u64>,
}

/// Answer of `GET /v1/locks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Locks {
    /// In the order of their names.
    pub locks: Vec<Lock>,
    /// Pass it on as `?cursor=` for the next page; `None` on the last.
    pub cursor: Option<String>,
    /// How old a stale answer may be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
}

/// How old a stale answer may be: a number of milliseconds, or `"unknown"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Staleness {
    /// At most this many milliseconds.
    Ms(u64),
    /// The node has had no contact with a leader.
    Unknown,
}

impl Serialize for Staleness {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Ms(ms) => serializer.serialize_u64(*ms),
            Self::Unknown => serializer.serialize_str("unknown"),
        }
    }
}

impl<'de> Deserialize<'de> for Staleness {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum RawStaleness {
            Ms(u64),
            Text(String),
        }
        match RawStaleness::deserialize(deserializer)? {
            RawStaleness::Ms(ms) => Ok(Self::Ms(ms)),
            RawStaleness::Text(text) if text == "unknown" => Ok(Self::Unknown),
            RawStaleness::Text(_) => {
                Err(de::Error::custom("staleness_ms is a number or \"unknown\""))
            }
        }
    }
}

/// Answer of `DELETE /v1/locks/{name}`: what was taken, empty if it had ended already.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ForceReleased {
    /// The name of the lock.
    pub lock: String,
    /// The grants that ended.
    pub released: Vec<Taken>,
}

/// One grant that a force release ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Taken {
    /// The fencing token of the grant; `None` for a request that was waiting.
    pub token: Option<u64>,
}

/// Body of `POST /v1/fence`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FenceRequest {
    /// The name of the lock.
    pub name: String,
    /// The fencing token that a writer showed.
    pub token: u64,
}

/// Answer of `POST /v1/fence` while the token is held; else it is a problem `token-stale`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Fence {
    /// Always true.
    pub held: bool,
    /// The name of the lock.
    pub lock: String,
    /// The fencing token that was asked about.
    pub token: u64,
    /// How long the lease lives unless it is renewed; `None` without expiry.
    pub remaining_ms: Option<u64>,
    /// What to mind, for people.
    pub note: String,
}

/// A body of a call that takes none: nothing, or `{}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Nothing {}
