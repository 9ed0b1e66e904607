//! Acquire options ([`Terms`]), which share one JSON object with their request.

use std::borrow::Cow;
use std::marker::PhantomData;

use serde::de::value::{self, MapAccessDeserializer, StrDeserializer};
use serde::de::{self, DeserializeSeed, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::{Once, TtlScope};

/// Acquire options: additional fields in the bodies of `POST /v1/locks` and `POST
/// /v1/locks/{name}`.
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
    /// With `build`: the pipeline that numbers the builds; 1 to 256 bytes. Builds of different
    /// pipelines never replace each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipeline: Option<String>,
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
    /// With `inside`: joins only a lock that the holder keeps or that a lease in `enclosing` holds,
    /// and competes for any other lock, as `oarlock run` does.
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

impl<T> From<T> for WithTerms<T> {
    /// Wraps a request that has no options.
    fn from(request: T) -> Self {
        Self { request, terms: Terms::default() }
    }
}

impl Terms {
    /// The fields that [`Self::read`] accepts, for the error about an unknown field.
    const NAMES: &str = "`any`, `as`, `background`, `build`, `count`, `enclosing`, `held`, `inherited`, \
         `inside`, `max_hold_ms`, `min_hold_ms`, `now`, `once`, `override`, `pipeline`, `priority`, \
         `take_over`, `ttl_scope`, `under`";

    /// Reads the value of the field `name`. Returns false if it is not an acquire option.
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "max_hold_ms" => read_field(&mut self.max_hold_ms, name, map)?,
            "min_hold_ms" => read_field(&mut self.min_hold_ms, name, map)?,
            "build" => read_field(&mut self.build, name, map)?,
            "pipeline" => read_field(&mut self.pipeline, name, map)?,
            "priority" => read_field(&mut self.priority, name, map)?,
            "any" => read_field(&mut self.any, name, map)?,
            "count" => read_field(&mut self.count, name, map)?,
            "under" => read_field(&mut self.under, name, map)?,
            "override" => read_field(&mut self.overrides, name, map)?,
            "as" => read_field(&mut self.holder, name, map)?,
            "inside" => read_field(&mut self.inside, name, map)?,
            "held" => read_field(&mut self.held, name, map)?,
            "background" => read_field(&mut self.background, name, map)?,
            "take_over" => read_field(&mut self.take_over, name, map)?,
            "now" => read_field(&mut self.now, name, map)?,
            "inherited" => read_field(&mut self.inherited, name, map)?,
            "enclosing" => read_field(&mut self.enclosing, name, map)?,
            "ttl_scope" => read_field(&mut self.ttl_scope, name, map)?,
            "once" => read_field(&mut self.once, name, map)?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Reads the next value of `map` into `field`. Fails if an earlier key has already set the field.
fn read_field<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
    field: &mut Option<T>,
    name: &str,
    map: &mut A,
) -> Result<(), A::Error> {
    let value = map.next_value::<Option<T>>()?;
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
                let mut options = Terms::default();
                let request_fields = RequestFields { fields, options: &mut options };
                let request = T::deserialize(MapAccessDeserializer::new(request_fields))?;
                Ok(WithTerms { request, terms: options })
            }
        }
        deserializer.deserialize_map(WithTermsVisitor(PhantomData))
    }
}

/// Filters the acquire options out of an object and passes the other fields on, so that the inner
/// request still rejects unknown fields.
struct RequestFields<'t, A> {
    fields: A,
    options: &'t mut Terms,
}

/// The name of a field, which borrows from the input where it can.
#[derive(Deserialize)]
#[serde(transparent)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for RequestFields<'_, A> {
    type Error = A::Error;

    /// Returns the next key of a JSON object that has both a request's own fields and the acquire
    /// options. The options are read into `self.options` and skipped, so that the request's
    /// deserializer sees only its own fields.
    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        while let Some(FieldName(name)) = self.fields.next_key()? {
            let is_option = self.options.read(&name, &mut self.fields)?;
            if is_option {
                continue;
            }

            // The error for an unknown field lists only the request's own fields, so add the
            // options.
            return match seed.deserialize(StrDeserializer::<value::Error>::new(&name)) {
                Ok(field) => Ok(Some(field)),
                Err(unknown_field) => Err(de::Error::custom(format!(
                    "{unknown_field}, or one of the acquire options {}",
                    Terms::NAMES
                ))),
            };
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.fields.next_value_seed(seed)
    }
}
