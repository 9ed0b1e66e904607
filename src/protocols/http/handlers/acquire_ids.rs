//! Reads the ids of an acquire that exceeds the rate quota, to find out whether it is a retry.
//!
//! This precedes the handler, so that any other request is rejected before it causes work. An id
//! must be the one that the handler will use, or a new request could pass as a retry.

use axum::body::Body;
use axum::http::Method;
use axum::http::request::Parts;
use oarlock_core::ids::HolderName;
use oarlock_service::gateway::callers::upkeep::AcquireIds;
use serde::Deserialize;

use super::{command, hold};
use crate::http::wire::body;
use crate::http::wire::query::Parameters;
use crate::net::http::BodyLimits;

/// The fields that the bodies of single-lock and multi-lock acquires identify themselves by.
#[derive(Deserialize)]
struct IdFields {
    request_id: Option<String>,
    #[serde(rename = "as")]
    holder: Option<String>,
}

/// Returns the ids of an acquire that axum has routed. The body remains readable for the handler,
/// unless reading it fails.
pub(crate) async fn of_request(parts: &Parts, request_body: &mut Body) -> Option<AcquireIds> {
    let idempotency_key = parts.headers.get("idempotency-key").and_then(|key| key.to_str().ok());

    // A hold has its fields in the query.
    if parts.method == Method::GET {
        let parameters = Parameters::read(parts.uri.query(), hold::QUERY_PARAMETERS).ok()?;
        return parse(parameters.text("request_id"), idempotency_key, parameters.text("as"));
    }

    // The only parameter of other acquires is `dry_run`, and a dry run is never a retry.
    if parts.uri.query().is_some() {
        return None;
    }

    let bytes = body::read(std::mem::take(request_body), BodyLimits::SMALL).await.ok()?;
    *request_body = Body::from(bytes.clone());
    of_body(&bytes, idempotency_key)
}

/// Returns the ids of an acquire with this body; `None` if it has no valid request id.
pub(crate) fn of_body(bytes: &[u8], idempotency_key: Option<&str>) -> Option<AcquireIds> {
    let fields: IdFields = body::parse(bytes).ok()?;
    parse(fields.request_id.as_deref(), idempotency_key, fields.holder.as_deref())
}

fn parse(
    request_id: Option<&str>,
    idempotency_key: Option<&str>,
    holder: Option<&str>,
) -> Option<AcquireIds> {
    let request_id = command::request_id(request_id, idempotency_key).ok()??;
    let holder = holder.map(HolderName::new).transpose().ok()?;
    Some(AcquireIds { request_id, holder })
}
