//! Acquire options ([`Terms`]) and freezes.

use std::borrow::Cow;
use std::marker::PhantomData;

use serde::de::value::{self, MapAccessDeserializer, StrDeserializer};
use serde::de::{self, DeserializeSeed, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::{Holder, Lock, Locks, Metadata, Once, Plan, Staleness, TtlMs, TtlScope, metadata};

/// Acquire options: additional fields in the bodies of `POST /v1/locks` and `POST
/// /v1/locks/{name}`. Releases before 0.2 reject them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Terms {
    /// Maximum hold time, after which the grant ends regardless of renewals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_hold_ms: Option<u64>,
    /// Minimum hold time: no other client acquires the lock for this long after the grant, even if
    /// it is released earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_hold_ms: Option<u64>,
    /// An increasing build number. A newer build replaces waiting older ones, and an older build
    /// cannot follow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<u64>,
    /// 0 to 9; higher priorities are served first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// Acquires only the first free lock of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub any: Option<bool>,
    /// With `any`: the number of locks to acquire. They are granted atomically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The lease ID of a freeze that this request bypasses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub under: Option<String>,
    /// Bypasses all freezes and newer builds, for this reason. Requires the `force` permission.
    #[serde(default, rename = "override", skip_serializing_if = "Option::is_none")]
    pub overrides: Option<String>,
    /// The name of the holder. The lease outlives its client, and `ttl_ms` is that of the holder: up to 366 days.
    #[serde(default, rename = "as", skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// With `as`: an ordinary lease with its own `ttl_ms`, which joins the grant of the holder if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inside: Option<bool>,
    /// With `as`: fails with `not-held` unless the holder already holds the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<bool>,
    /// With `as`: a request that has to wait returns immediately, and stays queued without a
    /// connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub background: Option<bool>,
    /// Revokes the current holders and moves to the front of the queue, for this reason. Requires
    /// the `force` permission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take_over: Option<String>,
    /// With `take_over`: asserts that no former holder is still working, so the lock is granted
    /// without a delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now: Option<bool>,
    /// With `inside`: the name comes from the environment. The request joins only a lock that the
    /// holder keeps or that a lease in `enclosing` holds, and competes for any other lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<bool>,
    /// With `inherited`: the lease IDs of the commands that enclose this one; at most 256.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enclosing: Option<Vec<String>>,
    /// With `as`, for persistent leases: the scope of `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_scope: Option<TtlScope>,
    /// Grants the lock to only one start of each scheduled tick.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<Once>,
}

impl Terms {
    /// The fields that [`Self::read`] accepts, for the error about an unknown field.
    const NAMES: &str = "`any`, `as`, `background`, `build`, `count`, `enclosing`, `held`, `inherited`, \
         `inside`, `max_hold_ms`, `min_hold_ms`, `now`, `once`, `override`, `priority`, `take_over`, \
         `ttl_scope`, `under`";

    /// Reads the value of the field `name`. Returns false if it is not an acquire option.
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, from: &mut A) -> Result<bool, A::Error> {
        match name {
            "max_hold_ms" => once(&mut self.max_hold_ms, name, from)?,
            "min_hold_ms" => once(&mut self.min_hold_ms, name, from)?,
            "build" => once(&mut self.build, name, from)?,
            "priority" => once(&mut self.priority, name, from)?,
            "any" => once(&mut self.any, name, from)?,
            "count" => once(&mut self.count, name, from)?,
            "under" => once(&mut self.under, name, from)?,
            "override" => once(&mut self.overrides, name, from)?,
            "as" => once(&mut self.holder, name, from)?,
            "inside" => once(&mut self.inside, name, from)?,
            "held" => once(&mut self.held, name, from)?,
            "background" => once(&mut self.background, name, from)?,
            "take_over" => once(&mut self.take_over, name, from)?,
            "now" => once(&mut self.now, name, from)?,
            "inherited" => once(&mut self.inherited, name, from)?,
            "enclosing" => once(&mut self.enclosing, name, from)?,
            "ttl_scope" => once(&mut self.ttl_scope, name, from)?,
            "once" => once(&mut self.once, name, from)?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn once<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
    field: &mut Option<T>,
    name: &str,
    from: &mut A,
) -> Result<(), A::Error> {
    let value = from.next_value::<Option<T>>()?;
    if field.is_some() {
        return Err(de::Error::custom(format!("duplicate field `{name}`")));
    }
    *field = value;
    Ok(())
}

/// An acquire request together with its options ([`Terms`]), such as priority and build number,
/// serialized as one flat JSON object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct WithTerms<T> {
    /// The request itself.
    #[serde(flatten)]
    pub request: T,
    /// The acquire options.
    #[serde(flatten)]
    pub terms: Terms,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for WithTerms<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// A serde visitor that splits one JSON request body into the acquire options and the
        /// remaining fields, which belong to the request `T`.
        struct WithTermsVisitor<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for WithTermsVisitor<T> {
            type Value = WithTerms<T>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
                let mut terms = Terms::default();
                let others = Others { fields, terms: &mut terms };
                let request = T::deserialize(MapAccessDeserializer::new(others))?;
                Ok(WithTerms { request, terms })
            }
        }
        deserializer.deserialize_map(WithTermsVisitor(PhantomData))
    }
}

/// Filters the acquire options out of an object and passes the other fields on, so that the inner
/// request still rejects unknown fields.
struct Others<'t, A> {
    fields: A,
    terms: &'t mut Terms,
}

/// The name of a field, which borrows from the input where it can.
#[derive(Deserialize)]
#[serde(transparent)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Others<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        while let Some(FieldName(name)) = self.fields.next_key()? {
            if !self.terms.read(&name, &mut self.fields)? {
                let field = seed.deserialize(StrDeserializer::<value::Error>::new(&name));
                return field.map(Some).map_err(|unknown| {
                    de::Error::custom(format!(
                        "{unknown}, or one of the acquire options {}",
                        Terms::NAMES
                    ))
                });
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.fields.next_value_seed(seed)
    }
}

/// A request to block new grants of a lock, or of all locks under a prefix.
///
/// Body of `POST /v1/freezes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FreezeRequest {
    /// The lock to freeze, or a prefix that ends in a slash; `/` for all locks.
    pub name: String,
    /// Human-readable owner; required without `as`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    /// The named holder. If it already has an active or scheduled freeze of `name`, the request
    /// edits that freeze.
    #[serde(default, rename = "as", skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The reason, which is shown to blocked clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The duration, or `null` until the freeze is lifted.
    #[serde(default, skip_serializing_if = "TtlMs::is_absent")]
    pub for_ms: TtlMs,
    /// Schedules the freeze to start at this time; RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The end time, instead of `for_ms`; RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
    /// Schedules a weekly freeze, such as `fri 17:00 to mon 08:00`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<String>,
    /// The time zone of `every`, such as `Europe/Berlin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The TTL of the freeze's lease. By default it needs no renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// At most 16 names, or prefixes that end in a slash, that are exempt from the freeze.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<String>,
    /// A UUID with hyphens; also as the `Idempotency-Key` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Key-value strings that other clients can see.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "metadata")]
    pub metadata: Option<Metadata>,
}

/// An active freeze, as the API shows it to other clients. It blocks new grants of a lock or of all
/// locks under a prefix, while current holders keep their locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Freeze {
    /// The frozen name.
    pub name: String,
    /// Human-readable owner.
    pub owner: String,
    /// The reason for the freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The fencing token of the freeze.
    pub token: u64,
    /// Wall-clock start time, for display only; RFC 3339.
    pub since: String,
    /// Remaining duration; `None` if the freeze lasts until it is lifted.
    pub ends_in_ms: Option<u64>,
    /// Names that are exempt from the freeze.
    #[serde(default)]
    pub except: Vec<String>,
    /// Key-value strings that other clients can see.
    #[serde(default)]
    pub metadata: Metadata,
}

/// The active and scheduled freezes, which block new grants of the locks that they cover.
///
/// Response of `GET /v1/freezes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Freezes {
    /// Active freezes, sorted by name.
    pub freezes: Vec<Freeze>,
    /// Scheduled freezes, active or not.
    #[serde(default)]
    pub plans: Vec<Plan>,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// Maximum age of a stale response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness_ms: Option<Staleness>,
}

/// Confirms a freeze, which blocks new grants, and lists the locks that are still held.
///
/// Response of `POST /v1/freezes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Frozen {
    /// The frozen name.
    pub name: String,
    /// The secret ID that allows lifting and bypassing the freeze.
    pub lease_id: String,
    /// The fencing token of the freeze.
    pub token: u64,
    /// Remaining duration; `None` if the freeze lasts until it is lifted.
    pub ends_in_ms: Option<u64>,
    /// Locks that are still held; the first hundred if there are many.
    pub running: Vec<Running>,
}

/// A lock that is still held under a freeze, and its holder. The API reports it to show which work
/// has not finished yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Running {
    /// The name of the lock.
    pub lock: String,
    /// The first holder.
    pub holder: Holder,
}

impl Frozen {
    /// A new freeze.
    pub fn new(name: String, lease_id: String, token: u64, ends_in_ms: Option<u64>) -> Self {
        Self { name, lease_id, token, ends_in_ms, running: Vec::new() }
    }
}

impl Running {
    /// A lock and its holder.
    pub fn new(lock: String, holder: Holder) -> Self {
        Self { lock, holder }
    }
}

impl Freezes {
    /// Creates a list of active and scheduled freezes.
    pub fn new(freezes: Vec<Freeze>, plans: Vec<Plan>) -> Self {
        Self { freezes, plans, only: Vec::new(), staleness_ms: None }
    }
}

impl Freeze {
    /// The freeze of `name` by this holder, whose metadata has the reason.
    pub fn new(name: String, holder: Holder, except: Vec<String>) -> Self {
        let Holder { owner, token, since, remaining_ms, mut metadata, .. } = holder;
        let reason = metadata.remove("reason");
        Self { name, owner, reason, token, since, ends_in_ms: remaining_ms, except, metadata }
    }
}

/// Response of `GET /v1/locks/{name}`: a lock with its freezes and build numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct InspectedLock {
    /// The lock.
    #[serde(flatten)]
    pub lock: Lock,
    /// The freezes that cover it, the widest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<Freeze>,
    /// The latest build that was recently granted the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_build: Option<u64>,
    /// A newer build that is waiting. Older builds are already rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_build: Option<u64>,
    /// Whether the lock is unavailable because its last holder released it within its minimum hold
    /// time, which means that the work is done.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_shortest_hold: bool,
    /// The remaining lock-delay after a holder was lost or force-released. Zero if only a minimum
    /// hold time still blocks the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_delay_ms: Option<u64>,
    /// One ID for each entry of `waiters`, in the same order. Pass it as `?waiter=` to a force
    /// release to remove that waiter. Absent below feature level 7.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiter_ids: Vec<String>,
}

impl InspectedLock {
    /// A lock with the freezes that cover it and its latest build.
    pub fn new(lock: Lock, freezes: Vec<Freeze>, newest_build: Option<u64>) -> Self {
        Self {
            lock,
            freezes,
            newest_build,
            waiting_build: None,
            in_shortest_hold: false,
            lock_delay_ms: None,
            waiter_ids: Vec::new(),
        }
    }
}

/// Response of `GET /v1/locks`: a page of locks, and which part of them the caller may see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListedLocks {
    /// The locks.
    #[serde(flatten)]
    pub page: Locks,
    /// The visible name prefixes; empty if the caller may see all requested locks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
}

impl ListedLocks {
    /// Creates a listing from a page and the visible name prefixes.
    pub fn new(page: Locks, only: Vec<String>) -> Self {
        Self { page, only }
    }
}

/// A request to end a freeze, so that locks are granted again.
///
/// Body of `POST /v1/freezes/lift`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LiftRequest {
    /// The frozen name, exactly as it was frozen.
    pub name: String,
    /// The reason, for the audit log and the history.
    pub reason: String,
}

/// Confirms that the freezes of a name were lifted, so that they no longer block grants.
///
/// Response of `POST /v1/freezes/lift`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Lifted {
    /// The frozen name.
    pub name: String,
    /// The number of freezes that were lifted.
    pub lifted: u64,
}
