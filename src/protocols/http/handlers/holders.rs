//! Renews, inspects and releases named holders. A holder is identified by its name together with
//! the caller's identity, so these requests need no lease id.
//!
//! The name is sent in the body or query string, not in the path, because it is arbitrary text.

use axum::response::Response;
use oarlock_client::wire;
use oarlock_core::ids::RequestId;
use oarlock_core::named::{HolderLease, HolderView, NewHolderTtl, ReleaseHolder, RenewHolder};
use oarlock_core::outcome::{LeaseEnd, Rejection};
use oarlock_core::time::LeaseTime;
use oarlock_service::gateway::callers::upkeep::UpkeepTarget;
use oarlock_service::rpc::messages::RpcResponse;
use oarlock_service::rpc::typed;

use super::{command, freezes, holder_fields};
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::{name, translate};
use crate::net::http::json_response;

/// `POST /v1/holders/renew` renews a named holder, and can set its TTL. With `lock`, it fails
/// unless the holder has that lock.
pub(crate) async fn renew(mut request: ApiRequest) -> Result<Response, ApiError> {
    let params: wire::RenewHolderRequest = request.json().await?;
    let app = &request.app;
    let holder = holder_fields::holder_id(app.caller(), &params.holder)?;
    // Apply the rate quota, which never rejects the renewal of a holder that exists.
    app.count_upkeep(UpkeepTarget::Holder(&holder)).await?;

    let ttl = holder_fields::holder_ttl(params.ttl_ms)?;
    let lock = params.lock.as_deref().map(name::checked).transpose()?;
    let request_id = request_id(&request, params.request_id.as_deref())?;

    // A renewal that sets no TTL is idempotent by itself.
    let request_id = (ttl != NewHolderTtl::Keep).then_some(request_id);
    let renew = RenewHolder { holder: holder.clone(), ttl, lock, request_id };

    let RpcResponse { now, body } = app.call_leader(typed::renew_holder(renew)).await?;
    match body {
        Ok(view) => Ok(json_response(&to_wire(&view, now))),
        Err(Rejection::NotHeld(contention)) => Err(app.not_held(&holder, &contention, now).await),
        Err(rejection) => Err(app.rejection_error(&rejection, now).await),
    }
}

pub(crate) async fn inspect(request: ApiRequest) -> Result<Response, ApiError> {
    let parameters = request.query(&["as"])?;
    let Some(holder_name) = parameters.text("as") else {
        return Err(ApiError::bad_request("`as` is required: the name of the holder"));
    };
    let holder = holder_fields::holder_id(request.app.caller(), holder_name)?;

    let RpcResponse { now, body } = request.app.call_leader(typed::holder(holder)).await?;
    let view = body.ok_or_else(ApiError::holder_unknown)?;
    Ok(json_response(&to_wire(&view, now)))
}

/// `POST /v1/holders/release` releases one lock or freeze of a named holder, or all its leases.
pub(crate) async fn release(mut request: ApiRequest) -> Result<Response, ApiError> {
    let params: wire::ReleaseHolderRequest = request.json().await?;
    let holder = holder_fields::holder_id(request.app.caller(), &params.holder)?;
    let lock = match (&params.lock, &params.freeze) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("`lock` and `freeze` cannot be combined"));
        }
        (Some(lock), None) => Some(name::checked(lock)?),
        (None, Some(frozen)) => Some(freezes::covered(frozen)?.of_freeze()),
        (None, None) => None,
    };

    // Apply the rate quota, which never rejects the release of a holder that exists.
    request.app.count_upkeep(UpkeepTarget::Holder(&holder)).await?;

    let request_id = Some(request_id(&request, params.request_id.as_deref())?);
    let release = ReleaseHolder { holder, lock, only_abandoned: params.abandoned, request_id };
    let (ended, running_commands) = request.app.propose(typed::release_holder(release)).await?.body;

    Ok(json_response(&wire::HolderReleased {
        holder: params.holder,
        released: ended.iter().map(released_lock).collect(),
        running: running_commands,
    }))
}

/// The request id of the client. Without one, the node creates an id, so that the node itself can
/// retry the request after a change of leader.
fn request_id(request: &ApiRequest, in_body: Option<&str>) -> Result<RequestId, ApiError> {
    let sent_id = command::request_id(in_body, request.idempotency_key()?)?;
    Ok(sent_id.unwrap_or_else(|| RequestId(request.app.service.mint_lease_id().0)))
}

fn released_lock(ended: &LeaseEnd) -> wire::ReleasedLock {
    let mut released = wire::ReleasedLock::default();
    ended.name.shown().clone_into(&mut released.lock);
    released.freeze = ended.name.frozen().map(str::to_owned);
    released.token = ended.token.map(|token| token.0);
    released
}

fn to_wire(view: &HolderView, now: LeaseTime) -> wire::NamedHolder {
    let mut holder = wire::NamedHolder {
        holder: view.name.to_string(),
        ttl_ms: view.ttl_ms,
        remaining_ms: translate::remaining(view.deadline, now),
        ..wire::NamedHolder::default()
    };

    for HolderLease { grant, role } in &view.leases {
        let frozen_scope = grant.name.frozen().map(str::to_owned);
        let mut lease = wire::HolderLease::new(translate::lease(grant, now), frozen_scope);
        lease.inside = role.is_command_scoped();
        holder.leases.push(lease);
    }
    for waiter in &view.waiting {
        holder.waiting.push(wire::HolderPlace::new(waiter.name.to_string(), waiter.position));
    }
    holder
}
