//! Endpoints about the node and its cluster: health probes, metrics, cluster status, leadership
//! transfer and the API's own description.

use axum::http::StatusCode;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use oarlock_client::wire::{Cluster, Leader, LeaderRequest, Level, LevelHold, Stoppage, Stoppages};
use oarlock_service::rpc::messages::TransferResult;
use oarlock_service::rpc::typed;

use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::{problems, translate};
use crate::net::http::{JSON, TEXT, json_response, typed_response};

pub(super) const METRICS_TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The generated `OpenAPI` document. A test checks it against the code, and regenerates it if
/// `OARLOCK_WRITE_OPENAPI` is set.
const OPENAPI_DOCUMENT: &str = include_str!("../openapi.json");

/// Serves the `OpenAPI` 3.1 document.
pub(crate) fn openapi() -> impl IntoResponse {
    ([(CONTENT_TYPE, JSON)], OPENAPI_DOCUMENT)
}

pub(crate) fn live() -> impl IntoResponse {
    ([(CONTENT_TYPE, TEXT)], "alive\n")
}

pub(crate) fn ready(request: &ApiRequest) -> Result<Response, ApiError> {
    let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
    let is_scraped = accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));

    match request.app.service.readiness() {
        // Respond to a scrape with an empty metrics document. Prometheus can then track readiness
        // even if its access token is rejected at `/metrics`.
        Ok(()) if is_scraped => Ok(typed_response(StatusCode::OK, METRICS_TEXT, "# EOF\n")),
        Ok(()) => Ok(typed_response(StatusCode::OK, TEXT, "ready\n")),
        Err(reason) => Err(problems::NOT_READY.error(reason)),
    }
}

pub(crate) fn metrics(request: &ApiRequest) -> Response {
    let app = &request.app;
    let text = (app.metrics)(&app.service.metrics_state());
    typed_response(StatusCode::OK, METRICS_TEXT, text)
}

pub(crate) fn cluster(request: &ApiRequest) -> Result<Response, ApiError> {
    request.expect_no_query()?;
    let state = request.app.service.node_state();
    let status = &state.status;
    let diagnostics = Some(translate::diagnostics(&request.app.service, status));
    Ok(json_response(&Cluster { diagnostics, ..translate::cluster(&state) }))
}

pub(crate) fn level(request: &ApiRequest) -> Result<Response, ApiError> {
    request.expect_no_query()?;
    let status = request.app.service.status().level;

    let mut level = Level { level: status.in_use, highest: status.known, held_by: Vec::new() };
    for (node_id, behaviour_level_max) in status.held_by {
        level.held_by.push(LevelHold { node_id, behaviour_level_max });
    }
    Ok(json_response(&level))
}

pub(crate) async fn stoppages(request: ApiRequest) -> Result<Response, ApiError> {
    request.expect_no_query()?;
    let alarms = request.app.call_leader(typed::alarms()).await?.body;
    let stoppages = alarms.into_iter().map(|alarm| Stoppage {
        reason: alarm.label().to_owned(),
        detail: alarm.detail().to_owned(),
        advice: alarm.advice().to_owned(),
    });
    Ok(json_response(&Stoppages { stoppages: stoppages.collect() }))
}

/// `POST /v1/cluster/leader` transfers leadership to `node_id`, or without it to any other voter.
pub(crate) async fn transfer_leader(mut request: ApiRequest) -> Result<Response, ApiError> {
    let LeaderRequest { node_id } = request.json().await?;
    let transfer = request.app.call_leader(typed::transfer_leader(node_id)).await?.body;

    let problem = problems::NOT_TRANSFERRED;
    match transfer {
        TransferResult::To(leader_id) if node_id.is_none_or(|id| id == leader_id) => {
            Ok(json_response(&Leader { leader_id }))
        }
        // The leader has started the transfer, so the outcome is unknown: the cluster may have a
        // new leader by now, or none.
        TransferResult::To(leader_id) => Err(problem
            .error(format!(
                "the target node did not take over in time, and node {leader_id} was elected \
                 instead; check that the target is running and has caught up"
            ))
            .outcome_unknown()),
        TransferResult::NotInTime => Err(problem
            .error("no node took over leadership in time; check `GET /v1/cluster`")
            .outcome_unknown()),
        TransferResult::Unresponsive => Err(problem.error(
            "leadership was not transferred because the target node is unresponsive; check that \
             it is running",
        )),
        TransferResult::NoSuchVoter if node_id.is_none() => {
            Err(problem.error("the cluster has no other voter"))
        }
        TransferResult::NoSuchVoter => Err(problems::MEMBER_UNKNOWN
            .error("no voter has this node ID; `GET /v1/cluster` lists the members")),
    }
}
