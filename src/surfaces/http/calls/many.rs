//! Acquires several locks at once, and hands a lock over.

use axum::response::Response;
use oarlock_client::wire::{self, WithTerms};
use oarlock_core::command::HandOver;
use oarlock_core::outcome::Grant;
use oarlock_core::time::LeaseTime;
use oarlock_service::ask;
use oarlock_service::call::Reply;
use oarlock_service::replicator::Replicator;

use super::wait::{self, Wait};
use super::{command, grant, sse};
use crate::http::request::ApiRequest;
use crate::http::wire::error::Refusal;
use crate::http::wire::{body, name, translate};
use crate::net::http::answer;

pub(crate) async fn acquire<R: Replicator>(
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    request.query(&[])?;
    let body = request.bytes().await?;
    let WithTerms { request: wanted, terms } = body::parse(&body)?;
    let key = request.idempotency_key()?;
    let acquire = command::acquire_many(&request.app, wanted, key).await?;
    let many = command::many(acquire, &terms)?;
    if sse::wanted(request.headers()) {
        return wait::respond(Wait::many(&request.app, many), |grants, now| leases_of(grants, now));
    }
    let asked = grant::locks_of(&many);
    let reply = request.app.ask(ask::outcome(many)).await?;
    let (grants, now) = grant::granted_many(&request.app, reply, &asked).await?;
    Ok(answer(&leases_of(&grants, now)))
}

fn leases_of(grants: &[Grant], now: LeaseTime) -> wire::Leases {
    wire::Leases { leases: grants.iter().map(|grant| translate::lease(grant, now)).collect() }
}

pub(crate) async fn hand_over<R: Replicator>(
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    let lease_id = name::lease_id(request.argument())?;
    let wanted: wire::HandOverRequest = request.json().await?;
    let key = request.idempotency_key()?;
    let term = command::term(wanted.ttl_ms, wanted.session_id.as_deref())?;
    let hand_over = HandOver {
        lease_id,
        new_lease_id: request.app.service.mint_lease_id(),
        term,
        request_id: command::request_id(wanted.request_id.as_deref(), key)?,
        metadata: command::metadata_of(wanted.metadata)?,
        owner: command::owner(&request.app, wanted.owner.as_deref(), term).await?,
    };
    let Reply { now, body: grant } = request.app.propose(ask::hand_over(hand_over)).await?;
    Ok(answer(&translate::lease(&grant, now)))
}
