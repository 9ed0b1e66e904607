//! Acquires multiple locks atomically, and hands a lock over to another client.

use axum::http::StatusCode;
use axum::response::Response;
use oarlock_client::wire::{self, WithTerms};
use oarlock_core::command::HandOver;
use oarlock_core::named::ReceivingHolder;
use oarlock_core::outcome::Grant;
use oarlock_core::time::LeaseTime;
use oarlock_service::rpc::command_info::CommandInfo;
use oarlock_service::rpc::messages::RpcResponse;
use oarlock_service::rpc::typed;
use serde::Serialize;

use super::acquire_result::AcquireContext;
use super::holder_fields::{self, LeaseFields};
use super::wait::{Wait, WaitEvents};
use super::{acquire_result, command, sse};
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::translate::{self, WithHolder};
use crate::http::wire::{body, name};
use crate::net::http::{JSON, encode, json_response, typed_response};

/// `POST /v1/locks` acquires several locks atomically.
pub(crate) async fn acquire(mut request: ApiRequest) -> Result<Response, ApiError> {
    request.expect_no_query()?;
    let body = request.bytes().await?;
    let params: WithTerms<wire::AcquireManyRequest> = body::parse(&body)?;
    let is_background = params.terms.background == Some(true);
    let acquire = command::many(&request.app, params, request.idempotency_key()?).await?;

    // A background request does not wait, so it has no progress to stream.
    if sse::is_requested(request.headers()) && !is_background {
        let wait = Wait::many(&request.app, acquire);
        return Ok(WaitEvents::new(wait, |grants, now| leases_of(grants, now))?.into_response());
    }

    let context = AcquireContext::of(&acquire);
    let first_lock = CommandInfo::of(&acquire).locks().next().cloned();
    let response = request.app.call_leader(typed::outcome(acquire)).await?;

    // A background request stays queued without its connection. The response reports its position
    // in the queue of the first lock.
    if let Some(first_lock) = first_lock
        && let Some(queued) = context.in_background(&response.body, &first_lock)
    {
        return Ok(typed_response(StatusCode::ACCEPTED, JSON, encode(&queued)));
    }

    let (grants, now) = acquire_result::granted_many(&request.app, response, &context).await?;
    Ok(json_response(&leases_of(&grants, now)))
}

/// The JSON of [`wire::Leases`], with the holder name added to each lease.
#[derive(Serialize)]
struct NamedLeases {
    leases: Vec<WithHolder<wire::Lease>>,
}

fn leases_of(grants: &[Grant], now: LeaseTime) -> NamedLeases {
    NamedLeases { leases: grants.iter().map(|grant| translate::named_lease(grant, now)).collect() }
}

/// `POST /v1/leases/{id}/hand-over` atomically replaces a lease with a new one for another client.
pub(crate) async fn hand_over(mut request: ApiRequest) -> Result<Response, ApiError> {
    let lease_id = name::lease_id(request.argument())?;
    let WithTerms::<wire::HandOverRequest> { request: mut params, terms: options } =
        request.json().await?;
    let app = &request.app;

    // Copy the supported options. Any remaining difference is an unsupported one.
    let mut supported_options = wire::Terms::default();
    supported_options.holder.clone_from(&options.holder);
    supported_options.ttl_scope = options.ttl_scope;
    if options != supported_options {
        return Err(ApiError::bad_request(
            "a hand-over supports only the acquire options `as` and `ttl_scope`",
        ));
    }

    // If the receiver is a named holder (`as`), this defaults the owner to its name, and moves
    // `ttl_ms` from the lease to the holder.
    let fields = LeaseFields {
        owner: &mut params.owner,
        ttl_ms: &mut params.ttl_ms,
        session_id: params.session_id.as_deref(),
        wait_ms: None,
    };
    let holder = holder_fields::holder(app, &options, fields)?;
    let lifetime = command::lifetime(params.ttl_ms, params.session_id.as_deref())?;
    let request_id = command::request_id(params.request_id.as_deref(), request.idempotency_key()?)?;

    let mut hand_over = HandOver {
        lease_id,
        new_lease_id: app.service.mint_lease_id(),
        lifetime,
        request_id,
        metadata: command::metadata_of(app, params.metadata)?,
        owner: command::owner(app, params.owner.as_deref(), lifetime).await?,
        holder: None,
    };
    if let Some(holder) = holder {
        hand_over.metadata = holder_fields::with_holder_metadata(hand_over.metadata, &holder)?;
        hand_over.holder = Some(Box::new(ReceivingHolder { ttl: holder.ttl(), id: holder.id }));
    }

    // The outcome of a hand-over is the grant of the new lease, so it decodes like an acquire.
    let RpcResponse { now, body: grant } = app.propose(typed::acquire(hand_over)).await?;
    Ok(json_response(&translate::named_lease(&grant, now)))
}
