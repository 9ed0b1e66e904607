//! Reads and writes the value of a lock, and queries the history of grants.

use axum::response::Response;
use oarlock_client::wire;
use oarlock_core::ids::{Token, Value};
use oarlock_core::limits;
use oarlock_core::query::name_range::NameRange;
use oarlock_service::rpc::typed;

use super::holder_fields;
use crate::http::app::App;
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::query::Parameters;
use crate::http::wire::{grant_list, name, problems, translate};
use crate::net::http::{json_response, rfc3339};

/// States the limits of the history, because older grants may be missing.
const NOTE: &str = "the cluster retains up to 65,536 ended grants or 32 MiB across all locks, \
                    plus the last run and the last success of about 120,000 locks, and up to 16 \
                    older grants of each of 1,024 locks";

pub(crate) async fn value(request: ApiRequest) -> Result<Response, ApiError> {
    let lock = request.lock()?;
    let parameters = request.query(&["consistency"])?;
    let query = typed::lock(lock, 0);
    let (response, staleness_ms) = request.app.read(query, parameters.stale()?).await?;

    let view = &response.body;
    match translate::lock(view, response.now).value {
        Some(body) => Ok(json_response(&wire::Aged { body, staleness_ms })),
        None => Err(problems::NO_VALUE.error(format!("the lock `{}` has no value", view.name))),
    }
}

pub(crate) async fn set_value(mut request: ApiRequest) -> Result<Response, ApiError> {
    let lock = request.lock()?;
    let params: wire::ValueRequest = request.json().await?;
    let lease_id = name::lease_id(&params.lease_id)?;
    let value = params.value.as_deref().map(Value::new).transpose()?;

    let written = request.app.propose(typed::set_value(lock.clone(), lease_id, value)).await?.body;
    let lock = lock.as_str();
    let Some(info) = written else {
        // A request without a value deletes the stored one.
        return Ok(json_response(&wire::ValueDeleted { lock: lock.to_owned(), deleted: true }));
    };

    // Only a current holder can write a value.
    let is_current = true;
    Ok(json_response(&translate::value(lock, &info, is_current)))
}

pub(crate) async fn delete_value(mut request: ApiRequest) -> Result<Response, ApiError> {
    let lock = request.lock()?;
    request.expect_empty().await?;
    let existed = request.app.propose(typed::delete_value(lock.clone())).await?.body;
    Ok(json_response(&wire::ValueDeleted { lock: lock.as_str().to_owned(), deleted: existed }))
}

/// `GET /v1/history/{name}` lists the grants and waits of a lock, or with `as` those of one named holder.
pub(crate) async fn history(request: ApiRequest) -> Result<Response, ApiError> {
    let lock = request.lock()?;
    let parameters = request.query(&["limit", "before", "consistency", "as"])?;
    let holder = parameters
        .text("as")
        .map(|name| holder_fields::holder_id(request.app.caller(), name))
        .transpose()?;
    let limit = parameters.limit()?;
    let before = parameters.number("before", limits::TOKEN_MAX)?.map(Token);

    let query = typed::history(lock.clone(), before, limit);
    let (response, staleness_ms) = request.app.read(query, parameters.stale()?).await?;
    let mut page = response.body;

    // The waits come from this node's state.
    let mut waits = Vec::new();
    if before.is_none() {
        let (service, context) = (&request.app.service, &request.app.request);
        if !parameters.stale()? {
            service.catch_up_after_leader_read(context).await?;
        }
        let since_ms = 0;
        waits = service
            .past_waits(&context.caller, NameRange::Lock(lock.clone()), since_ms)
            .await?
            .waits;
    }

    // The holder filter applies after paging, so a page can be short although more pages follow.
    if let Some(holder) = &holder {
        page.grants.retain(|grant| holder_fields::belongs_to(&grant.metadata, holder));
        waits.retain(|wait| holder_fields::belongs_to(&wait.metadata, holder));
    }

    let body = wire::History {
        lock: lock.to_string(),
        grants: Vec::new(),
        waits: waits.iter().map(translate::past_wait).collect(),
        next: page.next.map(|token| token.0),
        note: NOTE.to_owned(),
    };
    Ok(grant_list::response(&wire::Aged { body, staleness_ms }, page.grants))
}

/// `GET /v1/history` looks up a grant by its fencing token. With `prefix` or `lock`, it lists
/// recent grants instead.
pub(crate) async fn find_grants(request: ApiRequest) -> Result<Response, ApiError> {
    let parameters =
        request.query(&["token", "consistency", "prefix", "lock", "after", "since_ms"])?;
    if parameters.text("prefix").is_some() || parameters.text("lock").is_some() {
        return recent(&request.app, &parameters).await;
    }

    let Some(token) = parameters.number("token", limits::TOKEN_MAX)? else {
        return Err(ApiError::bad_request(
            "specify a grant or locks: `/v1/history?token=`, `/v1/history?prefix=` or \
             `/v1/history/{name}`",
        ));
    };

    let (response, staleness_ms) =
        request.app.read(typed::grant(Token(token)), parameters.stale()?).await?;
    let Some(grant) = &response.body else {
        return Err(problems::TOKEN_UNKNOWN.error(format!(
            "the history has no grant with fencing token {token}; only recent grants are retained"
        )));
    };
    let body = translate::past_grant(grant);
    Ok(json_response(&wire::Aged { body, staleness_ms }))
}

/// Lists the recent grants, freezes and waits of a lock or prefix.
async fn recent(app: &App, parameters: &Parameters) -> Result<Response, ApiError> {
    // The request has `lock` or `prefix`, so a `token` is always one parameter too many.
    let scope = match (parameters.text("lock"), parameters.text("token")) {
        (None, None) => NameRange::Prefix(parameters.prefix()?.to_owned()),
        (Some(lock), None) if parameters.text("prefix").is_none() => {
            NameRange::Lock(name::checked(lock)?)
        }
        (Some(_) | None, _) => {
            return Err(ApiError::bad_request("send exactly one of `token`, `prefix` and `lock`"));
        }
    };

    let after = parameters.number("after", u64::MAX)?.unwrap_or(0);
    let since_ms = parameters.number("since_ms", u64::MAX)?.unwrap_or(0);

    // A caller that may inspect only part of a prefix is told which part it gets.
    let only = match &scope {
        NameRange::Prefix(prefix) => app.service.inspectable_names(app.caller(), prefix)?.only,
        NameRange::Lock(_) => Vec::new(),
    };
    let staleness_ms = app.prepare_local_read(parameters.stale()?).await?;
    let waits = app.service.past_waits(app.caller(), scope.clone(), since_ms).await?;
    let mut page = app.service.recent_grants(app.caller(), scope, after).await?;

    // If the response reaches back beyond the period, the omitted grants are not in it either.
    let grant_count = page.grants.len();
    page.grants.retain(|grant| grant.end.as_ref().is_none_or(|end| end.wall_ms >= since_ms));
    page.has_more &= page.grants.len() == grant_count;

    // The history stores freezes, and the locks that they exempt (exceptions), as grants of
    // reserved lock names. `frozen` is `None` for any other name.
    let mut body = wire::RecentGrants::default();
    let mut exceptions = Vec::new();
    for grant in page.grants.extract_if(.., |grant| grant.name.frozen().is_some()) {
        let wire_grant = translate::past_grant(&grant);
        if grant.is_exception() {
            exceptions.push(wire_grant);
        } else {
            body.freezes.push(wire_grant);
        }
    }

    // An exception has the fencing token of its freeze. The page lists the latest end first, so
    // `rev` restores the order in which they ended.
    for exception in exceptions.into_iter().rev() {
        body.except.entry(exception.token.to_string()).or_default().push(exception.lock);
    }

    body.complete_from = page.complete_from_wall_ms.map(rfc3339);
    body.waits = waits.waits.iter().map(translate::past_wait).collect();
    body.more_waits = waits.has_more;
    body.more = page.has_more;
    body.next = page.next;
    body.only = only;
    Ok(grant_list::response(&wire::Aged { body, staleness_ms }, page.grants))
}
