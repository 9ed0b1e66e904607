//! Acquires several locks at once, and hands a lock over.

use axum::http::StatusCode;
use axum::response::Response;
use oarlock_client::wire::{self, WithTerms};
use oarlock_core::command::{Command, HandOver};
use oarlock_core::named::HandOverTo;
use oarlock_core::outcome::Grant;
use oarlock_core::time::LeaseTime;
use oarlock_service::ask;
use oarlock_service::call::Reply;
use oarlock_service::descriptor::Descriptor;
use oarlock_service::replicator::Replicator;
use serde::Serialize;

use super::grant::AskedFor;
use super::named::{self, LeaseFields};
use super::wait::{self, Wait};
use super::{command, grant, sse};
use crate::http::request::ApiRequest;
use crate::http::wire::error::Refusal;
use crate::http::wire::translate::{self, WithHolder};
use crate::http::wire::{body, name};
use crate::net::http::{JSON, answer, encode, with_type};

pub(crate) async fn acquire<R: Replicator>(
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    request.query(&[])?;
    let body = request.bytes().await?;
    let wanted: WithTerms<wire::AcquireManyRequest> = body::parse(&body)?;
    let is_background = wanted.terms.background == Some(true);
    let many = command::many(&request.app, wanted, request.idempotency_key()?).await?;
    if sse::wanted(request.headers()) && !is_background {
        return wait::respond(Wait::many(&request.app, many), |grants, now| leases_of(grants, now));
    }
    let asked = AskedFor::of(&many);
    let first = Descriptor::of(&many).locks().next().cloned();
    let reply = request.app.ask(ask::outcome(many)).await?;
    if let Some(place) = first.and_then(|first| asked.in_background(&reply.body, &first)) {
        return Ok(with_type(StatusCode::ACCEPTED, JSON, encode(&place)));
    }
    let (grants, now) = grant::granted_many(&request.app, reply, &asked).await?;
    Ok(answer(&leases_of(&grants, now)))
}

/// A [`wire::Leases`] with the name of their holder.
#[derive(Serialize)]
struct NamedLeases {
    leases: Vec<WithHolder<wire::Lease>>,
}

fn leases_of(grants: &[Grant], now: LeaseTime) -> NamedLeases {
    NamedLeases { leases: grants.iter().map(|grant| translate::named_lease(grant, now)).collect() }
}

pub(crate) async fn hand_over<R: Replicator>(
    mut request: ApiRequest<R>,
) -> Result<Response, Refusal> {
    let lease_id = name::lease_id(request.argument())?;
    let WithTerms::<wire::HandOverRequest> { request: mut wanted, terms } = request.json().await?;
    let app = &request.app;
    let mut only_name = wire::Terms::default();
    only_name.holder.clone_from(&terms.holder);
    only_name.ttl_scope = terms.ttl_scope;
    if terms != only_name {
        return Err(Refusal::bad_request(
            "of the terms of an acquire, a hand-over takes only `as` and `ttl_scope`",
        ));
    }
    let fields = LeaseFields {
        owner: &mut wanted.owner,
        ttl_ms: &mut wanted.ttl_ms,
        session_id: wanted.session_id.as_deref(),
        wait_ms: None,
    };
    let holder = named::holder(app, &terms, fields)?;
    let term = command::term(wanted.ttl_ms, wanted.session_id.as_deref())?;
    let mut hand_over = HandOver {
        lease_id,
        new_lease_id: app.service.mint_lease_id(),
        term,
        request_id: command::request_id(wanted.request_id.as_deref(), request.idempotency_key()?)?,
        metadata: command::metadata_of(wanted.metadata)?,
        owner: command::owner(app, wanted.owner.as_deref(), term).await?,
    };
    let command = match holder {
        Some(holder) => {
            hand_over.metadata = named::labelled(hand_over.metadata, &holder)?;
            let ttl = holder.ttl();
            Command::HandOverTo(Box::new(HandOverTo { hand_over, holder: holder.id, ttl }))
        }
        None => Command::HandOver(hand_over),
    };
    let Reply { now, body: grant } = app.propose(ask::take(command)).await?;
    Ok(answer(&translate::named_lease(&grant, now)))
}
