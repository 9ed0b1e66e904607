//! JSON types of the native HTTP API, shared by server and client.
//!
//! Requests reject unknown fields and duplicate keys, so that a misspelt `ttl_ms` never falls back
//! to a default. Responses are parsed leniently, because a newer server may add fields. For the same
//! reason, they are `non_exhaustive`.

mod acquire_options;
mod cluster;
mod cluster_id;
mod competing_request;
mod dry_run;
mod edits;
mod failures;
mod freezes;
mod hand_over;
mod history;
mod holders;
mod identities;
mod issuers;
mod members;
mod mode;
mod multi_lock;
mod overview;
mod problem;
mod scheduled_freezes;
#[cfg(feature = "schema")]
mod schema;
mod sessions;
mod ticks;
mod tokens;
mod usage;
mod values;
mod whoami;

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use acquire_options::{Terms, WithTerms};
pub use cluster::{
    BackupProgress, Cluster, Comparison, Diagnostics, Leader, LeaderRequest, Level, LevelHold,
    Link, Member, Stoppage, Stoppages,
};
#[doc(hidden)]
pub use cluster_id::{CLUSTER_HEADER, RESTORED_FROM_HEADER};
pub use cluster_id::{ClusterId, ParseClusterIdError};
pub use competing_request::Wanted;
pub use dry_run::{DryRun, Obstacle};
pub use edits::{EditFreezeRequest, EditLeaseRequest};
pub use failures::{
    FailedLease, FailedLeaseStatus, FailureRequest, FailureResponse, KeptLock, KeptOnLoss,
    KeptReleased, WorkResult,
};
pub use freezes::{Freeze, FreezeRequest, Freezes, Frozen, LiftRequest, Lifted, Running};
pub use hand_over::HandOverRequest;
pub use history::{Blocker, History, PastGrant, PastWait, RecentGrants};
pub use holders::{
    BACKGROUND_KEY, HOLDER_KEY, HolderLease, HolderPlace, HolderReleased, NamedHolder, Queued,
    ReleaseHolderRequest, ReleasedLock, RenewHolderRequest, TtlScope, who,
};
pub use identities::{
    Identities, IdentitiesChanged, IdentitiesRequest, IdentityChange, IdentitySettings,
};
pub use issuers::{
    Issuer, IssuerChanged, IssuerRequest, Issuers, JwtConditions, RUN_KEY, SUBJECT_KEY, Workload,
};
pub use members::{Invitation, InvitationRequest, Members, MembersChanged, ReplaceRequest};
pub use mode::Mode;
pub use multi_lock::{AcquireManyRequest, ClaimRequest, Leases};
pub use overview::{LastRun, LongestWait, Overview, OverviewLock};
pub use problem::{CycleStep, Fate, Problem};
pub use scheduled_freezes::{Plan, PlanRemoved, PlanState, PlannedWindow};
pub use sessions::{Session, SessionClosed, SessionRequest};
pub use ticks::{Once, Tick};
pub use tokens::{
    AccessToken, AccessTokenInfo, AccessTokenRequest, AccessTokenRevoked, AccessTokens,
    FirstTokenRequest,
};
pub use usage::{IdentityUsage, ResourceUsage, SharedLimit, Usage};
pub use values::{Value, ValueDeleted, ValueRequest};
pub use whoami::WhoAmI;

/// Free-form key-value strings that are visible to other clients.
pub type Metadata = BTreeMap<String, String>;

/// A TTL field: absent, an explicit `null` for no expiry, or milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TtlMs {
    /// Not specified, as for a lock in a session.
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
    /// Accepts a non-negative integer, or null, which serde presents as a unit. An absent field
    /// never gets here, which is how it differs from null.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// A serde visitor that parses the `ttl_ms` field of a request: milliseconds, or null for a
        /// lease that never expires.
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

/// Deserializes a map of strings and rejects duplicate keys, which serde's map would accept.
fn metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Metadata>, D::Error> {
    /// A serde visitor that parses the `metadata` object of a request and rejects duplicate keys.
    struct MetadataVisitor;
    impl<'de> Visitor<'de> for MetadataVisitor {
        type Value = Option<Metadata>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("metadata as an object of strings")
        }

        // JSON null means that there is no metadata.
        fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Self::Value, A::Error> {
            let mut map = Metadata::new();
            while let Some((key, value)) = pairs.next_entry::<String, String>()? {
                if map.insert(key, value).is_some() {
                    return Err(de::Error::custom("duplicate key in metadata"));
                }
            }
            Ok(Some(map))
        }
    }
    deserializer.deserialize_any(MetadataVisitor)
}

/// A request to acquire one lock.
///
/// Body of `POST /v1/locks/{name}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AcquireRequest {
    /// Human-readable owner; required without a session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The TTL of the lease, `null` for no expiry; required without a session.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    pub ttl_ms: TtlMs,
    /// Maximum time to wait in the queue. By default the request does not wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// The lock mode; `exclusive` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// With mode `permits`: the number of permits to acquire; 1 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u64>,
    /// With mode `permits`: the total number of permits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Time for which the lock stays unavailable if this holder is lost without releasing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
    /// The session that keeps the lease alive, instead of a TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// A UUID with hyphens; also as the `Idempotency-Key` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Time for which a disconnected waiter keeps its queue position; 5 s by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// Key-value strings that other clients can see.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "metadata")]
    pub metadata: Option<Metadata>,
}

/// A held lock, as the HTTP API returns it to its holder after an acquire or a renewal. It includes
/// the secret lease ID and the fencing token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Lease {
    /// The secret ID that allows renewing and releasing the lock.
    pub lease_id: String,
    /// The name of the lock.
    pub lock: String,
    /// The lock mode.
    pub mode: Mode,
    /// The number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// The total number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Human-readable owner.
    pub owner: String,
    /// The fencing token: greater than that of every earlier grant.
    pub token: u64,
    /// `None` for a lease without expiry.
    pub ttl_ms: Option<u64>,
    /// Time until the lease expires unless it is renewed; `None` without expiry.
    pub remaining_ms: Option<u64>,
    /// Time that the request spent in the queue.
    pub waited_ms: u64,
    /// The session that keeps the lease alive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// Key-value strings that other clients can see.
    #[serde(default)]
    pub metadata: Metadata,
}

/// Response of `GET /v1/leases/{id}`. An ended lease yields the error `lease-gone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "state", rename_all = "lowercase")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum LeaseState {
    /// The lock is held.
    Held(Lease),
    /// The request is queued.
    Waiting {
        /// The secret ID that allows leaving the queue.
        lease_id: String,
        /// The name of the lock.
        lock: String,
        /// Human-readable owner.
        owner: String,
        /// The requested mode.
        mode: Mode,
        /// 1 for the next in line.
        position: u64,
        /// Time spent in the queue so far.
        waiting_ms: u64,
    },
}

/// A response with its staleness, if it was served from a node's local state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Aged<T> {
    /// The response body.
    #[serde(flatten)]
    pub body: T,
    /// Estimated age of a stale response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
}

/// Confirms the release of a lease.
///
/// Response of `DELETE /v1/leases/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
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

/// A current holder of a lock, as the HTTP API shows it to other clients. It omits the secret lease
/// ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Holder {
    /// Human-readable owner.
    pub owner: String,
    /// The lock mode.
    pub mode: Mode,
    /// The number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// The total number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// The fencing token of the grant.
    pub token: u64,
    /// Wall-clock time of the grant, for display only; RFC 3339.
    pub since: String,
    /// Time for which the lock has been held.
    pub held_ms: u64,
    /// Time since the last renewal or the grant.
    #[serde(default)]
    pub renewed_ms_ago: u64,
    /// `None` for a lease without expiry.
    pub remaining_ms: Option<u64>,
    /// Whether the lease belongs to a session.
    pub in_session: bool,
    /// Key-value strings that other clients can see.
    #[serde(default)]
    pub metadata: Metadata,
}

/// A request in the wait queue of a lock, as the HTTP API shows it to other clients. It omits the
/// secret lease ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Waiter {
    /// Human-readable owner.
    pub owner: String,
    /// The requested mode.
    pub mode: Mode,
    /// The number of permits, with mode `permits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permits: Option<u32>,
    /// 1 for the next in line.
    pub position: u64,
    /// Time spent in the queue so far.
    pub waiting_ms: u64,
    /// Whether the waiter is known to be connected.
    pub attached: bool,
    /// Key-value strings that other clients can see.
    #[serde(default)]
    pub metadata: Metadata,
}

/// The current state of a lock, with its holders and waiters.
///
/// Response of `GET /v1/locks/{name}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Lock {
    /// The name of the lock.
    pub lock: String,
    /// Whether a client holds it.
    pub held: bool,
    /// The holders; truncated if there are many.
    pub holders: Vec<Holder>,
    /// The number of holders.
    pub holder_count: u64,
    /// The waiters in queue order; truncated if there are many.
    pub waiters: Vec<Waiter>,
    /// The number of waiters.
    pub queue_length: u64,
    /// The latest fencing token of this lock, while it is retained.
    pub last_token: Option<u64>,
    /// No higher fencing token was ever granted, to any lock.
    pub token_ceiling: u64,
    /// The revision of the last change; `None` for a lock that is not in use.
    pub revision: Option<u64>,
    /// The reason why a new request would wait. Present only when a single lock is inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<Why>,
    /// The value that the lock carries; not in listings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// Estimated age of a stale response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
    /// The freezes that cover the lock, the widest first; not in listings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<Freeze>,
    /// The build that was granted the lock most recently, of any pipeline; not in listings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_build: Option<u64>,
    /// A newer build that is waiting, so that older builds are already rejected; not in listings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_build: Option<u64>,
    /// Whether the lock is unavailable because its last holder released it within its minimum hold
    /// time, which means that the work is done. Always false in `GET /v1/locks`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_shortest_hold: bool,
    /// The remaining lock-delay after a holder was lost or force-released. Zero if only a minimum
    /// hold time still blocks the lock. A listing has zero for an open lock too, and omits the field
    /// if the node lags behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
    /// One ID for each entry of `waiters`, in the same order; not in listings. Pass it as `?waiter=`
    /// to a force release to remove that waiter.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiter_ids: Vec<String>,
}

/// The machine-readable reason why a lock cannot be acquired now, as reported in API responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Cause {
    /// Other clients hold the lock.
    Held,
    /// The lock is free, but the first waiter has precedence.
    Queue,
    /// The lock is temporarily unavailable: it is in a lock-delay or a minimum hold time, or it is
    /// frozen.
    LockDelay,
    /// Nothing blocks the request.
    Free,
}

/// Explains in an API response why a lock cannot be acquired now: the cause, the holders and the
/// estimated wait.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Why {
    /// Machine-readable cause.
    pub cause: Cause,
    /// Human-readable cause. The wording may change.
    pub text: String,
    /// The holders; truncated if there are many.
    pub holders: Vec<Holder>,
    /// Waiters that would be served first.
    pub ahead: u64,
    /// Remaining lock-delay, if the lock is in one.
    pub reopens_in_ms: Option<u64>,
    /// Estimated wait, based on recent hold times; `None` if there is no data.
    pub estimate_ms: Option<u64>,
}

/// One page of a list of locks.
///
/// Response of `GET /v1/locks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Locks {
    /// The locks, sorted by name.
    pub locks: Vec<Lock>,
    /// Pass as `?cursor=` for the next page; `None` on the last.
    pub cursor: Option<String>,
    /// Estimated age of a stale response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
}

/// Estimated age of a stale response: a number of milliseconds, or `"unknown"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Staleness {
    /// About this many milliseconds.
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
        /// The JSON forms of the `staleness_ms` response field before validation: a number, or the
        /// string "unknown".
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
                Err(de::Error::custom("staleness_ms must be a number or \"unknown\""))
            }
        }
    }
}

/// Response of `DELETE /v1/locks/{name}`: the revoked grants or the removed waiter, or none if they
/// had already ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ForceReleased {
    /// The name of the lock.
    pub lock: String,
    /// The grants that ended.
    pub released: Vec<Taken>,
}

/// One grant or waiting request that a force release ended, as listed in the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Taken {
    /// The fencing token of the grant; `None` for a request that was waiting.
    pub token: Option<u64>,
}

/// A request to check that a fencing token belongs to a current holder.
///
/// Body of `POST /v1/fence`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FenceRequest {
    /// The name of the lock.
    pub name: String,
    /// The fencing token that a writer presented.
    pub token: u64,
}

/// Response of `POST /v1/fence` if the fencing token is current. Otherwise the error is
/// `token-stale`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Fence {
    /// Always true.
    pub held: bool,
    /// The name of the lock.
    pub lock: String,
    /// The fencing token that was checked.
    pub token: u64,
    /// Time until the lease expires unless it is renewed; `None` without expiry.
    pub remaining_ms: Option<u64>,
    /// Human-readable usage note.
    pub note: String,
}

/// The body of an HTTP API request that has no parameters: empty, or `{}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Nothing {}
