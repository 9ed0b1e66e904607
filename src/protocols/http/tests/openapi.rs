//! Generates the `OpenAPI` 3.1 document and compares it with the committed file that
//! `/openapi.json` serves.
//!
//! The document is built from the wire types, the table of operations, the error types, the state
//! machine's limits, and the descriptions with their examples. Generating it in a test keeps the
//! schema machinery out of the binary, and the comparison fails when the file is out of date.
//! `docs/site/endpoints` renders the document as a page of the manual.

mod descriptions;
mod error_reference;
mod example_values;
#[expect(dead_code, reason = "only the test that runs the examples needs their conditions")]
mod examples;
mod operations;
mod parameters;
mod schemas;

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::limits;
use serde_json::{Map, Value, json};

use self::examples::TAGS;
use self::operations::{Body, Executor, OPERATIONS, Operation};
use super::{Node, all_operations};
use crate::http::handlers::overview::SKIP_MAX;
use crate::http::routes;
use crate::http::wire::problems::PROBLEMS;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/api/openapi.json");

fn document() -> Value {
    let mut paths: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
    let text: String = TAGS.iter().copied().map(descriptions::read).collect();
    let tags: Vec<Value> = TAGS.iter().copied().map(descriptions::tag).collect();
    for op in OPERATIONS {
        let mut operation = operation(op);
        example_values::add_examples(&mut operation, op.method, op.path, &text);
        paths.entry(op.path).or_default().insert(op.method.to_owned(), operation);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "oarlock",
            "version": env!("CARGO_PKG_VERSION"),
            "summary": "Locks with leases, queues and fencing tokens, replicated by Raft",
            "description": "Relative links refer to the directory `docs/api` of the manual.",
            "license": { "name": "MIT OR Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "security": [{}, { "token": [] }],
        "tags": tags,
        "paths": paths,
        "components": {
            "schemas": schemas::schemas(),
            "securitySchemes": { "token": {
                "type": "http",
                "scheme": "bearer",
                "description": "Required once the cluster has an access token, or if `auth_required` is set.",
            } },
        },
    })
}

fn operation(op: &Operation) -> Value {
    let mut operation = json!({
        "operationId": op.id,
        "tags": [op.group],
        "summary": summary(op),
        "description": descriptions::operation(op.group, op.method, op.path),
        "responses": responses(op),
    });
    let parameters = parameters(op);
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    let (schema, required) = match op.body {
        Body::None => return operation,
        Body::Empty => ("Nothing", false),
        Body::Schema(schema) | Body::Once(schema) => (schema, true),
    };
    let content = json!({ "application/json": { "schema": reference(schema) } });
    operation["requestBody"] = json!({ "required": required, "content": content });
    operation
}

fn summary(op: &Operation) -> &'static str {
    let mut summaries = routes::summaries();
    let found = summaries
        .find(|(method, path, _)| *path == op.path && method.eq_ignore_ascii_case(op.method));
    found.unwrap_or_else(|| panic!("the route table has no summary for {}", op.id)).2
}

fn reference(schema: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{schema}") })
}

fn parameters(op: &Operation) -> Vec<Value> {
    let mut all = Vec::new();
    let mut add = |name: &str, location: &str, required: bool, schema: Value| {
        let mut parameter =
            json!({ "name": name, "in": location, "required": required, "schema": schema });
        if location == "query" {
            parameter["description"] = parameters::description(op.id, name).into();
        }
        all.push(parameter);
    };
    let typed = |kind: &str, mut schema: Value| {
        schema["type"] = kind.into();
        schema
    };
    if op.path.contains("{name}") {
        add("name", "path", true, typed("string", schemas::name()));
    }
    if op.path.contains("{id}") {
        let node = json!({ "type": "integer", "minimum": 1 });
        let other = match op.group {
            "members" => node,
            "tokens" => json!({ "type": "string" }),
            _ => typed("string", schemas::lease_or_session_id()),
        };
        add("id", "path", true, other);
    }
    if op.path.contains("{file}") {
        add("file", "path", true, json!({ "type": "string" }));
    }
    for name in op.query {
        let required = matches!((op.id, *name), ("look-at-holder", "as"));
        add(name, "query", required, query(op.id, name));
    }
    if matches!(op.body, Body::Once(_)) {
        let uuid = "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$";
        let schema = json!({ "type": "string", "format": "uuid", "pattern": uuid });
        add("Idempotency-Key", "header", false, schema);
    }
    all
}

fn query(op: &str, name: &str) -> Value {
    let hexadecimal = format!("^([0-9a-f]{{2}}){{1,{}}}$", limits::NAME_BYTES_MAX);
    match name {
        // For all other operations, `limit` is the page size.
        "limit" if op == "hold" => query(op, "permits"),
        "consistency" => json!({ "enum": ["linearizable", "stale"], "default": "linearizable" }),
        "token" | "before" => {
            json!({ "type": "integer", "minimum": 0, "maximum": limits::TOKEN_MAX })
        }
        "waiter" => json!({ "type": "string", "pattern": "^[0-9a-f]{12}$" }),
        "all" => json!({ "const": "true" }),
        "force" | "held" => json!({ "enum": ["true", "false"], "default": "false" }),
        "reason" => json!({ "type": "string", "maxLength": limits::REASON_BYTES_MAX }),
        "lock_delay_ms" => {
            json!({ "type": "integer", "minimum": 0, "maximum": limits::LOCK_DELAY_MS_MAX })
        }
        "lock" => schemas::name(),
        "state" => json!({ "enum": ["held", "waiting", "frozen", "delayed", "failed"] }),
        "sort" => json!({ "type": "string", "pattern": "^-?(name|age|queue|last-run)$" }),
        "runs" => json!({ "type": "boolean" }),
        "skip" => json!({ "type": "integer", "minimum": 0, "maximum": SKIP_MAX }),
        "prefix" | "find" => json!({ "type": "string", "maxLength": limits::NAME_BYTES_MAX }),
        "owner" | "as" => json!({ "type": "string", "maxLength": limits::OWNER_BYTES_MAX }),
        "grace_ms" => {
            json!({ "type": "integer", "minimum": 1000, "maximum": limits::GRACE_MS_MAX })
        }
        "wait_ms" => json!({ "type": "integer", "minimum": 0, "maximum": limits::WAIT_MS_MAX }),
        "mode" => json!({ "enum": ["exclusive", "shared", "permits"] }),
        "permits" => json!({ "type": "integer", "minimum": 1, "maximum": limits::PERMITS_MAX }),
        "request_id" => json!({ "type": "string", "format": "uuid" }),
        "from_revision" | "after" | "since_ms" => json!({ "type": "integer", "minimum": 0 }),
        "limit" => json!({ "type": "integer", "minimum": 1, "maximum": 1000, "default": 100 }),
        "cursor" => json!({ "type": "string", "pattern": hexadecimal }),
        _ => panic!("no schema for the parameter {name}"),
    }
}

/// Returns all error types of an operation: its own, and those of the layers around it.
fn problems(op: &Operation) -> BTreeSet<&'static str> {
    let mut kinds: BTreeSet<&str> = op.problems.iter().copied().collect();
    kinds.insert("wrong-cluster");
    if op.executor != Executor::Local {
        kinds.extend(["bad-request", "no-leader", "overloaded", "shutting-down"]);
        kinds.insert("unknown-outcome");
    }
    if op.path.starts_with("/v1/") || op.path == "/metrics" {
        kinds.extend(["unauthenticated", "jwt-undecided", "forbidden", "quota-exceeded"]);
    }
    let administers = [
        "/v1/tokens",
        "/v1/identities",
        "/v1/issuers",
        "/v1/members",
        "/v1/backup",
        "/v1/cluster/leader",
        "/metrics",
    ];
    if administers.iter().any(|path| op.path.starts_with(path)) {
        kinds.insert("other-listener");
    }
    if op.body != Body::None {
        kinds.extend(["body-timeout", "body-too-large"]);
    }
    if op.path.contains("{name}") {
        kinds.insert("bad-name");
    }
    kinds
}

fn responses(op: &Operation) -> Value {
    let mut responses = Map::new();
    let content = match op.response {
        // Browsers get the web UI.
        body if op.id == "index" => {
            json!({ body: { "schema": {} }, "text/html": { "schema": {} } })
        }
        body if op.id == "hold" => {
            json!({ body: { "schema": {} }, "text/plain": { "schema": {} } })
        }
        body if body.contains('/') => json!({ body: { "schema": {} } }),
        // A waiting acquire can also stream its queue position as events.
        body if matches!(op.id, "acquire" | "acquire-many") => json!({
            "application/json": { "schema": response_schema(body) },
            "text/event-stream": { "schema": {} },
        }),
        body => json!({ "application/json": { "schema": response_schema(body) } }),
    };
    let leader = json!({
        "description": "The node ID of the leader, if known.",
        "schema": { "type": "integer" },
    });
    let cluster = json!({
        "description": "The ID of the cluster. Send it in the same header, and other clusters reject the request. `oarlock dev` sends none.",
        "schema": { "type": "string" },
    });
    let headers = json!({ "Oarlock-Leader": leader, "Oarlock-Cluster": cluster });
    responses.insert(
        "200".to_owned(),
        json!({ "description": "Success.", "headers": headers, "content": content }),
    );
    if matches!(op.id, "acquire" | "acquire-many") {
        let content = json!({ "application/json": { "schema": reference("Queued") } });
        let description = "The request was queued in the background.";
        responses
            .insert("202".to_owned(), json!({ "description": description, "content": content }));
    }
    if op.id == "hold" {
        let description = "The hold has ended. This status stops a browser from reconnecting.";
        responses.insert("204".to_owned(), json!({ "description": description }));
    }
    let mut by_status: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for kind in problems(op) {
        let found = PROBLEMS.iter().find(|known| known.name == kind);
        let known = found.unwrap_or_else(|| panic!("no problem {kind}"));
        by_status.entry(known.status).or_default().push(kind);
    }
    for (status, kinds) in by_status {
        let schema = json!({ "allOf": [
            reference("Problem"),
            { "properties": { "type": { "enum": kinds }, "status": { "const": status } } },
        ] });
        let content = json!({ "application/problem+json": { "schema": schema } });
        let description = kinds.join(", ");
        responses
            .insert(status.to_string(), json!({ "description": description, "content": content }));
    }
    Value::Object(responses)
}

fn response_schema(name: &str) -> Value {
    if let Some((one, other)) = name.split_once('|') {
        return json!({ "oneOf": [response_schema(one), response_schema(other)] });
    }
    let Some(fresh) = name.strip_prefix("Aged") else { return reference(name) };
    let age = json!({ "oneOf": [{ "type": "integer", "minimum": 0 }, { "const": "unknown" }] });
    json!({ "allOf": [reference(fresh), { "properties": { "staleness_ms": age } }] })
}

#[test]
fn committed_openapi_document_is_up_to_date() {
    let mut made = serde_json::to_string_pretty(&document()).expect("the document serializes");
    made.push('\n');
    if std::env::var_os("OARLOCK_WRITE_OPENAPI").is_some() {
        std::fs::write(PATH, &made).expect("the file is written");
    }
    let committed = std::fs::read_to_string(PATH).expect("the file is readable");
    assert!(
        made == committed,
        "docs/api/openapi.json is out of date; regenerate it with \
         `just references` and review the diff"
    );
}

#[tokio::test]
async fn openapi_operations_match_served_routes() {
    let described: BTreeSet<(&str, String)> =
        OPERATIONS.iter().map(|op| (op.path, op.method.to_uppercase())).collect();
    let served = all_operations().await.into_iter();
    let served = served.map(|(route, method)| (route.pattern, method.to_string())).collect();
    assert_eq!(described, served);
}

#[tokio::test]
async fn index_lists_exactly_the_served_operations() {
    let index = Node::new().send("GET", "/", "").await.text;
    let listed: BTreeSet<(&str, String)> = index
        .lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            let (method, path) = words.next().zip(words.next())?;
            path.starts_with('/').then(|| (path, method.to_owned()))
        })
        .collect();
    let served = all_operations().await.into_iter();
    let served = served.map(|(route, method)| (route.pattern, method.to_string())).collect();
    assert_eq!(listed, served);
}

#[test]
fn every_error_type_belongs_to_an_operation() {
    let used: BTreeSet<&str> = OPERATIONS.iter().flat_map(problems).collect();
    let everywhere =
        ["head-timeout", "head-too-large", "method-not-allowed", "not-found", "tls-required"];
    let unused = PROBLEMS.iter().map(|kind| kind.name);
    let unused: Vec<&str> =
        unused.filter(|kind| !used.contains(kind) && !everywhere.contains(kind)).collect();
    assert!(unused.is_empty(), "no operation has {unused:?}");
}

#[test]
fn request_schemas_forbid_unknown_fields() {
    let schemas = schemas::schemas();
    for op in OPERATIONS {
        let (Body::Schema(name) | Body::Once(name)) = op.body else { continue };
        assert_eq!(schemas[name]["additionalProperties"], false, "{name}");
    }
}

#[tokio::test]
async fn node_serves_openapi_document() {
    let served = Node::new().send("GET", "/openapi.json", "").await;
    assert_eq!(served.headers["content-type"], "application/json");
    assert_eq!(served.ok(), document());
}
