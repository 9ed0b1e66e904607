//! JSON schemas for the types with hand-written serialization. All other schemas are derived.

use std::borrow::Cow;

use oarlock_core::limits::{MAX_HOLD_MS_MAX, TTL_MS_MAX, TTL_MS_MIN};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use super::{Staleness, TtlMs};

impl JsonSchema for TtlMs {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "TtlMs".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Milliseconds, or null for a lock without expiry.",
            "type": ["integer", "null"],
            "minimum": TTL_MS_MIN,
            "maximum": TTL_MS_MAX,
        })
    }
}

/// The schema of a [`TtlMs`] whose limit is that of the maximum hold time.
pub(super) fn long_ms(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": ["integer", "null"], "minimum": TTL_MS_MIN, "maximum": MAX_HOLD_MS_MAX })
}

impl JsonSchema for Staleness {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Staleness".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Estimated age of a stale response.",
            "oneOf": [{ "type": "integer", "minimum": 0 }, { "const": "unknown" }],
        })
    }
}
