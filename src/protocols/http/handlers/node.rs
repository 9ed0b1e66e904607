//! Endpoints about the node and its cluster: health probes, metrics, cluster status, leadership
//! transfer and the API's own description.

use axum::http::StatusCode;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use oarlock_client::wire::{Cluster, Leader, LeaderRequest, Level, LevelHold, Stoppage, Stoppages};
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::messages::TransferResult;
use oarlock_service::rpc::typed;
use serde::Serialize;

use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::{problems, translate};
use crate::net::http::{JSON, TEXT, json_response, typed_response};

const METRICS_TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A one-screen list of the endpoints, served at `/` to clients other than browsers.
pub(crate) const INDEX: &str = "\
oarlock: a lock cluster with fencing tokens

POST   /v1/locks/{name}           take a lock: {\"owner\": \"me\", \"ttl_ms\": 30000}
GET    /v1/locks/{name}           who holds it, who waits
GET    /v1/locks?prefix=          list locks
GET    /v1/overview?find=         count locks and waiters; the longest waits first
DELETE /v1/locks/{name}?token=    take it from its holder
POST   /v1/leases/{id}/renew      keep it
DELETE /v1/leases/{id}            release it
GET    /v1/leases/{id}            look at it
PATCH  /v1/leases/{id}            change its end or reason: {\"for_ms\", \"reason\"}
GET    /v1/holders?as=            the locks that were taken with {\"as\": \"run 17\"}
POST   /v1/holders/renew          keep them: {\"as\"}; /release ends them
POST   /v1/sessions               keep many leases with one renewal: {\"owner\", \"ttl_ms\"}
POST   /v1/sessions/{id}/renew
DELETE /v1/sessions/{id}
GET    /v1/sessions/{id}
POST   /v1/freezes                keep new clients out: {\"name\": \"prod/\", \"owner\", \"reason\", \"for_ms\"}
GET    /v1/freezes?prefix=        what is frozen, by whom and why
POST   /v1/freezes/lift           end the freezes of others: {\"name\", \"reason\"}
POST   /v1/freezes/edit           change one: {\"name\", \"for_ms\", \"reason\"}
POST   /v1/fence                  does a token hold a lock now? {\"name\", \"token\"}
GET    /v1/watch?prefix=          what happens, as server-sent events
GET    /v1/hold/{name}?owner=&request_id=   hold a lock while the connection lives
GET    /v1/whoami                 the name and rights of your access token or certificate
GET    /v1/cluster                members and leader
GET    /v1/cluster/stoppages      why the leader grants nothing
POST   /v1/cluster/leader         hand leadership over: {\"node_id\": 2}, or {}
GET    /v1/members                who they are; POST invites one, DELETE /{id} removes one
POST   /v1/members/{id}/promote   make it a voter; /{id}/replace: {\"with\": 4}
GET    /v1/tokens                 access tokens; POST makes one, DELETE /{id} revokes it
POST   /v1/tokens/init            the first one, on the machine of a node
POST   /v1/backup                 the whole state, as a file; GET tells how far its copy is
GET    /livez /readyz /metrics /openapi.json
";

/// The generated `OpenAPI` document. A test checks it against the code, and regenerates it if
/// `OARLOCK_WRITE_OPENAPI` is set.
const OPENAPI_DOCUMENT: &str = include_str!("../openapi.json");

/// The response of `GET /v1/cluster`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "Cluster"))]
pub(crate) struct ClusterResponse {
    #[serde(flatten)]
    cluster: Cluster,
    /// The members that this node currently cannot reach.
    #[serde(skip_serializing_if = "Option::is_none")]
    silent: Option<Vec<u64>>,
}

/// Serves the `OpenAPI` 3.1 document.
pub(crate) fn openapi() -> impl IntoResponse + Clone {
    ([(CONTENT_TYPE, JSON)], OPENAPI_DOCUMENT)
}

pub(crate) fn live() -> impl IntoResponse + Clone {
    ([(CONTENT_TYPE, TEXT)], "alive\n")
}

pub(crate) fn ready<R: Replicator>(request: &ApiRequest<R>) -> Result<Response, ApiError> {
    let accepted = request.headers().get(ACCEPT).and_then(|it| it.to_str().ok());
    let is_scraped = accepted.is_some_and(|it| it.contains("application/openmetrics-text"));
    match request.app.service.readiness() {
        // Respond to a scrape with an empty metrics document. Prometheus can then track readiness
        // even if its access token is rejected at `/metrics`.
        Ok(()) if is_scraped => Ok(typed_response(StatusCode::OK, METRICS_TEXT, "# EOF\n")),
        Ok(()) => Ok(typed_response(StatusCode::OK, TEXT, "ready\n")),
        Err(why) => Err(problems::NOT_READY.error(why)),
    }
}

pub(crate) fn metrics<R: Replicator>(request: &ApiRequest<R>) -> Response {
    let app = &request.app;
    let text = (app.metrics)(&app.service.node_state());
    typed_response(StatusCode::OK, METRICS_TEXT, text)
}

pub(crate) fn cluster<R: Replicator>(request: &ApiRequest<R>) -> Result<Response, ApiError> {
    request.query(&[])?;
    let state = request.app.service.node_state();
    let status = &state.status;
    let silent = status.answering.as_ref().map(|answering| {
        let members = status.members.iter().map(|member| member.id);
        members.filter(|id| *id != status.node_id && !answering.contains(id)).collect()
    });
    Ok(json_response(&ClusterResponse { cluster: translate::cluster(&state), silent }))
}

pub(crate) fn level<R: Replicator>(request: &ApiRequest<R>) -> Result<Response, ApiError> {
    request.query(&[])?;
    let status = request.app.service.status().level;
    let hold = |(node_id, behaviour_level_max)| LevelHold { node_id, behaviour_level_max };
    let mut level = Level::default();
    level.level = status.in_use;
    level.highest = status.known;
    level.held_by = status.held_by.into_iter().map(hold).collect();
    Ok(json_response(&level))
}

pub(crate) async fn stoppages<R: Replicator>(request: ApiRequest<R>) -> Result<Response, ApiError> {
    request.query(&[])?;
    let found = request.app.call_leader(typed::alarms()).await?.body;
    let stoppages = found.into_iter().map(|it| Stoppage {
        reason: it.label().to_owned(),
        detail: it.detail().to_owned(),
        advice: it.advice().to_owned(),
    });
    Ok(json_response(&Stoppages { stoppages: stoppages.collect() }))
}

pub(crate) async fn transfer_leader<R: Replicator>(
    mut request: ApiRequest<R>,
) -> Result<Response, ApiError> {
    let LeaderRequest { node_id } = request.json().await?;
    let transfer = request.app.call_leader(typed::transfer_leader(node_id)).await?.body;
    let problem = problems::NOT_TRANSFERRED;
    match transfer {
        TransferResult::To(leader_id) if node_id.is_none_or(|id| id == leader_id) => {
            Ok(json_response(&Leader { leader_id }))
        }
        // The leader has started the transfer, so the outcome is unknown: the cluster may have a
        // new leader by now, or none.
        TransferResult::To(leader_id) => Err(problem.error(format!(
            "the node did not take over in time, and node {leader_id} was elected; check that the node \
             runs and has caught up"
        ))
        .outcome_unknown()),
        TransferResult::NotInTime => {
            Err(problem.error("no node took over in time; look at `GET /v1/cluster`").outcome_unknown())
        }
        TransferResult::Unresponsive => Err(problem.error(
            "the node has not answered the leader lately, so the leader keeps its role; check that the \
             node runs",
        )),
        TransferResult::NoSuchVoter if node_id.is_none() => {
            Err(problem.error("the cluster has no other voter"))
        }
        TransferResult::NoSuchVoter => Err(problems::MEMBER_UNKNOWN
            .error("no voter has this id; `GET /v1/cluster` lists the members")),
    }
}
