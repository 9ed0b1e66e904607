//! Opens, renews, inspects and closes sessions.

use axum::response::Response;
use oarlock_client::wire;
use oarlock_core::command::OpenSession;
use oarlock_core::ids::SessionId;
use oarlock_core::query::SessionView;
use oarlock_core::time::Ttl;
use oarlock_service::gateway::callers::upkeep::UpkeepTarget;
use oarlock_service::rpc::messages::RpcResponse;
use oarlock_service::rpc::typed;

use super::command;
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::{name, translate};
use crate::net::http::{encode, json_response};

pub(crate) async fn open(mut request: ApiRequest) -> Result<Response, ApiError> {
    let params: wire::SessionRequest = request.json().await?;
    let idempotency_key = request.idempotency_key()?;
    let request_id = command::request_id(params.request_id.as_deref(), idempotency_key)?;
    let open = OpenSession {
        session_id: request.app.service.mint_session_id(),
        owner: command::parse_owner(&request.app, &params.owner)?,
        ttl: Ttl::new(params.ttl_ms)?,
        request_id,
        metadata: command::metadata_of(&request.app, params.metadata)?,
    };

    let RpcResponse { now, body: info } = request.app.propose(typed::open_session(open)).await?;
    Ok(json_response(&translate::session(&info, now)))
}

/// Renews a session and returns its JSON.
pub(crate) async fn renew(app: &App, session_id: SessionId) -> Result<Vec<u8>, ApiError> {
    app.count_upkeep(UpkeepTarget::Session(session_id)).await?;
    let RpcResponse { now, body: info } = app.propose(typed::renew_session(session_id)).await?;
    Ok(encode(&translate::session(&info, now)))
}

pub(crate) async fn close(mut request: ApiRequest) -> Result<Response, ApiError> {
    let session_id = name::session_id(request.argument())?;
    request.expect_empty().await?;
    request.app.count_upkeep(UpkeepTarget::Session(session_id)).await?;
    let leases_ended = request.app.propose(typed::close_session(session_id)).await?.body;
    let session_id = session_id.to_string();
    Ok(json_response(&wire::SessionClosed { closed: true, session_id, leases_ended }))
}

pub(crate) async fn inspect(request: ApiRequest) -> Result<Response, ApiError> {
    let session_id = name::session_id(request.argument())?;
    let parameters = request.query(&["consistency"])?;
    let (response, staleness_ms) =
        request.app.read(typed::session(session_id), parameters.stale()?).await?;

    match &response.body {
        SessionView::Open(info) => {
            let body = translate::session(info, response.now);
            Ok(json_response(&wire::Aged { body, staleness_ms }))
        }
        SessionView::Ended { end_reason } => Err(ApiError::session_gone(*end_reason)),
        SessionView::Unknown => Err(ApiError::session_unknown()),
    }
}
