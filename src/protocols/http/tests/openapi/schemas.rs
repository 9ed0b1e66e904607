//! The JSON schemas of request and response bodies. They are derived from the wire types and then
//! given the bounds from `limits`, which the wire types do not enforce themselves.

use oarlock_client::wire;
use oarlock_core::limits;
use oarlock_service::gateway::admin::tokens::{TTL_MS_MAX, TTL_MS_MIN};
use oarlock_service::identity::auth::credential::{NAME_BYTES_MAX, RIGHTS_MAX};
use oarlock_service::members::{INVITATION_MS_MAX, INVITATION_MS_MIN};
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::http::handlers::locks::ForceReleaseResponse;
use crate::http::wire::problems::PROBLEMS;

/// Returns all schemas by name.
pub(super) fn schemas() -> Map<String, Value> {
    let settings = || {
        let mut settings = SchemaSettings::draft2020_12();
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
        settings
    };
    let mut requests = settings().for_deserialize().into_generator();
    requests.subschema_for::<wire::AcquireRequest>();
    requests.subschema_for::<wire::AcquireManyRequest>();
    requests.subschema_for::<wire::Terms>();
    requests.subschema_for::<wire::FreezeRequest>();
    requests.subschema_for::<wire::LiftRequest>();
    requests.subschema_for::<wire::EditFreezeRequest>();
    requests.subschema_for::<wire::EditLeaseRequest>();
    requests.subschema_for::<wire::RenewHolderRequest>();
    requests.subschema_for::<wire::ReleaseHolderRequest>();
    requests.subschema_for::<wire::HandOverRequest>();
    requests.subschema_for::<wire::FailureRequest>();
    requests.subschema_for::<wire::SessionRequest>();
    requests.subschema_for::<wire::FenceRequest>();
    requests.subschema_for::<wire::ValueRequest>();
    requests.subschema_for::<wire::LeaderRequest>();
    requests.subschema_for::<wire::InvitationRequest>();
    requests.subschema_for::<wire::ReplaceRequest>();
    requests.subschema_for::<wire::AccessTokenRequest>();
    requests.subschema_for::<wire::IssuerRequest>();
    requests.subschema_for::<wire::FirstTokenRequest>();
    requests.subschema_for::<wire::IdentitiesRequest>();
    requests.subschema_for::<wire::Nothing>();
    let mut responses = settings().for_serialize().into_generator();
    add_responses(&mut responses);
    let mut all = requests.take_definitions(false);
    all.append(&mut responses.take_definitions(false));
    for (schema, property, keywords) in bounds() {
        bound(&mut all, schema, property, keywords);
    }
    let types: Vec<&str> = PROBLEMS.iter().map(|kind| kind.name).collect();
    bound(&mut all, "Problem", "type", json!({ "enum": types }));
    // `value` is required, because `null` deletes the value. The derived schema treats every
    // `Option` as optional.
    all["ValueRequest"]["required"] = json!(["lease_id", "value"]);
    all["FreezeRequest"]["required"] = json!(["name"]);
    all["FreezeRequest"]["anyOf"] = json!([{ "required": ["owner"] }, { "required": ["as"] }]);
    let schema = |name: &str| json!({ "$ref": format!("#/components/schemas/{name}") });
    let either = json!({ "anyOf": [schema("Frozen"), schema("Plan")] });
    all.insert("FrozenOrPlanned".to_owned(), either);
    // The acquire options (`Terms`) are flattened into these requests.
    let terms = all.remove("Terms").expect("the schema was added");
    for request in ["AcquireRequest", "AcquireManyRequest"] {
        let terms = terms["properties"].as_object().expect("`properties` is an object").clone();
        all[request]["properties"].as_object_mut().expect("an object").extend(terms);
    }
    add_holders(&mut all, &terms["properties"]["as"]);
    all.values_mut().for_each(use_json_terms);
    all
}

/// Descriptions come from Rust doc comments, which say `None` where the JSON has `null`.
fn use_json_terms(schema: &mut Value) {
    match schema {
        Value::Object(fields) => fields.values_mut().for_each(use_json_terms),
        Value::Array(items) => items.iter_mut().for_each(use_json_terms),
        Value::String(text) => *text = text.replace("`None`", "`null`"),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Adds `as` to the schemas whose wire types do not have the field, and declares which fields a
/// request requires with and without it.
fn add_holders(all: &mut Map<String, Value>, holder: &Value) {
    all["HandOverRequest"]["properties"]["as"] = holder.clone();
    for response in ["Lease", "Frozen"] {
        all[response]["properties"]["as"] =
            json!({ "description": "The name of the holder.", "type": "string" });
    }
    for request in ["AcquireRequest", "AcquireManyRequest", "HandOverRequest"] {
        let ttl = "The TTL, or `null` for no expiry; required without `session_id` or `as`. \
                   It may exceed 24 hours only for a named holder.";
        let keywords = json!({ "maximum": limits::HOLDER_TTL_MS_MAX, "description": ttl });
        bound(all, request, "ttl_ms", keywords);
        let owner = "Human-readable owner; required without `session_id` or `as`.";
        bound(all, request, "owner", json!({ "description": owner }));
        let ttl = json!({ "ttl_ms": { "maximum": limits::TTL_MS_MAX } });
        all[request]["anyOf"] = json!([
            { "required": ["owner", "ttl_ms"], "properties": ttl },
            { "required": ["session_id"] },
            { "required": ["as"] },
        ]);
    }
}

fn add_responses(responses: &mut SchemaGenerator) {
    responses.subschema_for::<wire::Lease>();
    responses.subschema_for::<wire::Leases>();
    responses.subschema_for::<wire::Lock>();
    responses.subschema_for::<wire::Freezes>();
    responses.subschema_for::<wire::Frozen>();
    responses.subschema_for::<wire::Lifted>();
    responses.subschema_for::<wire::PlanRemoved>();
    responses.subschema_for::<wire::Locks>();
    responses.subschema_for::<wire::Overview>();
    responses.subschema_for::<ForceReleaseResponse>();
    responses.subschema_for::<wire::Released>();
    responses.subschema_for::<wire::LeaseState>();
    responses.subschema_for::<wire::Queued>();
    responses.subschema_for::<wire::NamedHolder>();
    responses.subschema_for::<wire::HolderReleased>();
    responses.subschema_for::<wire::WhoAmI>();
    responses.subschema_for::<wire::Session>();
    responses.subschema_for::<wire::SessionClosed>();
    responses.subschema_for::<wire::Value>();
    responses.subschema_for::<wire::ValueDeleted>();
    responses.subschema_for::<wire::History>();
    responses.subschema_for::<wire::PastGrant>();
    responses.subschema_for::<wire::RecentGrants>();
    responses.subschema_for::<wire::Fence>();
    responses.subschema_for::<wire::Cluster>();
    responses.subschema_for::<wire::Leader>();
    responses.subschema_for::<wire::BackupProgress>();
    responses.subschema_for::<wire::Level>();
    responses.subschema_for::<wire::Stoppages>();
    responses.subschema_for::<wire::Members>();
    responses.subschema_for::<wire::Invitation>();
    responses.subschema_for::<wire::MembersChanged>();
    responses.subschema_for::<wire::AccessToken>();
    responses.subschema_for::<wire::Identities>();
    responses.subschema_for::<wire::IdentitiesChanged>();
    responses.subschema_for::<wire::Usage>();
    responses.subschema_for::<wire::AccessTokens>();
    responses.subschema_for::<wire::Issuers>();
    responses.subschema_for::<wire::IssuerChanged>();
    responses.subschema_for::<wire::AccessTokenRevoked>();
    responses.subschema_for::<wire::Problem>();
    responses.subschema_for::<wire::Staleness>();
    responses.subschema_for::<wire::FailureResponse>();
    responses.subschema_for::<wire::KeptReleased>();
    responses.subschema_for::<wire::KeptOnLoss>();
}

/// Adds schema keywords to one property. Panics if the property does not exist.
fn bound(all: &mut Map<String, Value>, schema: &str, property: &str, keywords: Value) {
    let found = all.get_mut(schema).and_then(|schema| schema["properties"].get_mut(property));
    let found = found.unwrap_or_else(|| panic!("{schema} has no {property}"));
    let (Some(found), Value::Object(keywords)) = (found.as_object_mut(), keywords) else {
        panic!("{schema}.{property} is not a schema with keywords");
    };
    found.extend(keywords);
}

pub(super) fn lease_or_session_id() -> Value {
    json!({ "pattern": "^[0-9a-f]{32}$" })
}

pub(super) fn token() -> Value {
    json!({ "minimum": 0, "maximum": limits::TOKEN_MAX })
}

/// The constraints of a lock name in a path or body. The actual limit is in bytes of UTF-8, so it
/// is stricter than `maxLength` for non-ASCII names.
pub(super) fn name() -> Value {
    json!({
        "minLength": 1,
        "maxLength": limits::NAME_BYTES_MAX,
        "pattern": "^(?!\\.{1,2}(/|$))[^/\\u0000-\\u001f\\u007f-\\u009f]+(/(?!\\.{1,2}(/|$))[^/\\u0000-\\u001f\\u007f-\\u009f]+)*$",
    })
}

fn text(bytes_max: usize) -> Value {
    json!({ "minLength": 1, "maxLength": bytes_max, "pattern": "^[^\\u0000-\\u001f\\u007f-\\u009f]*$" })
}

fn access_name() -> Value {
    let pattern = format!("^[A-Za-z0-9._-]{{1,{NAME_BYTES_MAX}}}$");
    json!({ "pattern": pattern })
}

fn ms(max: u64) -> Value {
    json!({ "minimum": 0, "maximum": max })
}

fn metadata() -> Value {
    json!({ "description": format!(
        "Texts that others may see; keys and values have at most {} bytes together.",
        limits::METADATA_BYTES_MAX
    ) })
}

fn uuid() -> Value {
    json!({ "format": "uuid", "pattern": "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$" })
}

fn bounds() -> Vec<(&'static str, &'static str, Value)> {
    let owner = || text(limits::OWNER_BYTES_MAX);
    let permits = || json!({ "minimum": 1, "maximum": limits::PERMITS_MAX });
    let ttl = json!({ "minimum": limits::TTL_MS_MIN, "maximum": limits::TTL_MS_MAX });
    let grace = json!({
        "minimum": 0, "maximum": limits::GRACE_MS_MAX, "default": limits::GRACE_MS_DEFAULT,
    });
    let mut bounds = vec![
        (
            "AcquireManyRequest",
            "locks",
            json!({ "minItems": 1, "maxItems": limits::LOCKS_PER_ACQUIRE_MAX }),
        ),
        ("AcquireManyRequest", "wait_ms", ms(limits::LONG_WAIT_MS_MAX)),
        ("AcquireManyRequest", "grace_ms", grace.clone()),
        ("ClaimRequest", "name", name()),
        ("ClaimRequest", "permits", permits()),
        ("ClaimRequest", "limit", permits()),
        ("ClaimRequest", "lock_delay_ms", ms(limits::LOCK_DELAY_MS_MAX)),
        ("AcquireRequest", "owner", owner()),
        ("AcquireRequest", "wait_ms", ms(limits::LONG_WAIT_MS_MAX)),
        ("AcquireRequest", "grace_ms", grace),
        ("AcquireRequest", "permits", permits()),
        ("AcquireRequest", "limit", permits()),
        ("AcquireRequest", "lock_delay_ms", ms(limits::LOCK_DELAY_MS_MAX)),
        ("AcquireRequest", "session_id", lease_or_session_id()),
        ("AcquireRequest", "request_id", uuid()),
        ("AcquireRequest", "metadata", metadata()),
        ("SessionRequest", "owner", owner()),
        ("SessionRequest", "ttl_ms", ttl),
        ("SessionRequest", "request_id", uuid()),
        ("SessionRequest", "metadata", metadata()),
        ("FenceRequest", "name", name()),
        ("FenceRequest", "token", json!({ "minimum": 0, "maximum": u64::MAX })),
        ("ValueRequest", "lease_id", lease_or_session_id()),
        ("ValueRequest", "value", json!({ "maxLength": limits::VALUE_BYTES_MAX })),
        (
            "InvitationRequest",
            "ttl_ms",
            json!({ "minimum": INVITATION_MS_MIN, "maximum": INVITATION_MS_MAX }),
        ),
        ("AccessTokenRequest", "name", access_name()),
        ("IssuerRequest", "name", access_name()),
        ("FirstTokenRequest", "name", access_name()),
        ("AccessTokenRequest", "rights", json!({ "maxItems": RIGHTS_MAX })),
        ("AccessTokenRequest", "ttl_ms", json!({ "minimum": TTL_MS_MIN, "maximum": TTL_MS_MAX })),
        (
            "AccessTokenRequest",
            "requests_per_second",
            json!({ "minimum": 1, "maximum": 1_000_000 }),
        ),
        ("Lease", "token", token()),
        ("Lease", "lease_id", lease_or_session_id()),
        ("Session", "session_id", lease_or_session_id()),
        ("Problem", "status", json!({ "minimum": 400, "maximum": 599 })),
    ];
    bounds.extend(bounds_of_terms());
    bounds.extend(bounds_of_failures());
    for request in ["AcquireManyRequest", "HandOverRequest"] {
        bounds.push((request, "owner", owner()));
        bounds.push((request, "session_id", lease_or_session_id()));
        bounds.push((request, "request_id", uuid()));
        bounds.push((request, "metadata", metadata()));
    }
    bounds
}

fn bounds_of_failures() -> [(&'static str, &'static str, Value); 2] {
    let mut lease_id = lease_or_session_id();
    lease_id["type"] = "string".into();
    let lease_ids =
        json!({ "minItems": 1, "maxItems": limits::LOCKS_PER_ACQUIRE_MAX, "items": lease_id });
    [
        ("FailureRequest", "lease_ids", lease_ids),
        ("FailureRequest", "reason", text(limits::REASON_BYTES_MAX)),
    ]
}

/// The bounds of acquire options, freezes and named holders.
fn bounds_of_terms() -> Vec<(&'static str, &'static str, Value)> {
    let covered = || {
        let name = name();
        let pattern = name["pattern"].as_str().expect("a string").trim_start_matches('^');
        let pattern = pattern.trim_end_matches('$');
        json!({ "minLength": 1, "maxLength": limits::NAME_BYTES_MAX, "pattern": format!("^(/|{pattern}/?)$") })
    };
    vec![
        (
            "Terms",
            "max_hold_ms",
            json!({ "minimum": limits::MAX_HOLD_MS_MIN, "maximum": limits::MAX_HOLD_MS_MAX }),
        ),
        ("Terms", "min_hold_ms", ms(limits::MIN_HOLD_MS_MAX)),
        ("Terms", "build", json!({ "minimum": 0, "maximum": u64::MAX })),
        ("Terms", "pipeline", text(limits::PIPELINE_BYTES_MAX)),
        ("Terms", "priority", json!({ "minimum": 0, "maximum": limits::PRIORITY_MAX })),
        ("Terms", "count", json!({ "minimum": 1, "maximum": limits::LOCKS_PER_ACQUIRE_MAX })),
        ("Terms", "under", lease_or_session_id()),
        ("Terms", "override", text(limits::REASON_BYTES_MAX)),
        ("FreezeRequest", "name", covered()),
        ("FreezeRequest", "owner", text(limits::OWNER_BYTES_MAX)),
        ("FreezeRequest", "reason", json!({ "maxLength": limits::METADATA_BYTES_MAX / 8 })),
        (
            "FreezeRequest",
            "for_ms",
            json!({ "minimum": limits::MAX_HOLD_MS_MIN, "maximum": limits::MAX_HOLD_MS_MAX }),
        ),
        (
            "FreezeRequest",
            "ttl_ms",
            json!({ "minimum": limits::TTL_MS_MIN, "maximum": limits::TTL_MS_MAX }),
        ),
        (
            "FreezeRequest",
            "except",
            json!({ "maxItems": limits::EXCEPTIONS_MAX, "items": { "type": "string", "maxLength": limits::NAME_BYTES_MAX } }),
        ),
        ("FreezeRequest", "request_id", uuid()),
        ("FreezeRequest", "metadata", metadata()),
        ("Terms", "as", text(limits::OWNER_BYTES_MAX)),
        ("Terms", "take_over", text(limits::REASON_BYTES_MAX)),
        ("Terms", "enclosing", json!({ "maxItems": limits::ENCLOSING_LEASES_MAX })),
        ("Once", "period_ms", json!({ "minimum": 1, "maximum": limits::PERIOD_MS_MAX })),
        ("Once", "started_ms", json!({ "minimum": 0, "maximum": u64::MAX })),
        ("RenewHolderRequest", "request_id", uuid()),
        ("ReleaseHolderRequest", "request_id", uuid()),
        ("FreezeRequest", "as", text(limits::OWNER_BYTES_MAX)),
        ("RenewHolderRequest", "as", text(limits::OWNER_BYTES_MAX)),
        ("RenewHolderRequest", "lock", name()),
        ("ReleaseHolderRequest", "as", text(limits::OWNER_BYTES_MAX)),
        ("ReleaseHolderRequest", "lock", name()),
        ("ReleaseHolderRequest", "freeze", covered()),
        ("EditLeaseRequest", "for_ms", json!({ "minimum": limits::MAX_HOLD_MS_MIN })),
        ("EditLeaseRequest", "reason", text(limits::REASON_BYTES_MAX)),
        ("EditFreezeRequest", "name", covered()),
        ("EditFreezeRequest", "for_ms", json!({ "minimum": limits::MAX_HOLD_MS_MIN })),
        ("EditFreezeRequest", "reason", text(limits::REASON_BYTES_MAX)),
        ("LiftRequest", "name", covered()),
        ("LiftRequest", "reason", text(limits::REASON_BYTES_MAX)),
    ]
}
