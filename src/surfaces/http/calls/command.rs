//! Requests as commands of the core.

use oarlock_client::wire;
use oarlock_core::command::{Acquire, AcquireAs, AcquireMany, Claim, Command, LeaseTerm, Mode};
use oarlock_core::ids::{LockName, Metadata, Owner, Permits, Reason, RequestId};
use oarlock_core::limits;
use oarlock_core::query::SessionView;
use oarlock_core::terms::{Passes, Priority, Terms};
use oarlock_core::time::{Grace, LockDelay, MaxHold, MinHold, Ttl, Wait as WaitMs};
use oarlock_service::replicator::Replicator;

use crate::http::app::App;
use crate::http::wire::error::Refusal;
use crate::http::wire::name;

/// The key of metadata under which nodes, and no clients, keep the reason for an override.
pub(crate) const OVERRIDE: &str = "oarlock.override";

pub(crate) async fn acquire<R: Replicator>(
    app: &App<R>,
    lock: LockName,
    request: wire::AcquireRequest,
    key: Option<&str>,
) -> Result<Acquire, Refusal> {
    name::check_new(lock.as_str())?;
    let term = term(request.ttl_ms, request.session_id.as_deref())?;
    Ok(Acquire {
        name: lock,
        term,
        request_id: request_id(request.request_id.as_deref(), key)?,
        wait: WaitMs::new(request.wait_ms.unwrap_or(0))?,
        grace: Grace::new(request.grace_ms.unwrap_or(limits::GRACE_MS_DEFAULT))?,
        metadata: metadata_of(request.metadata)?,
        mode: mode_of(request.mode, request.permits, request.limit)?,
        lock_delay: LockDelay::new(request.lock_delay_ms.unwrap_or(0))?,
        owner: owner(app, request.owner.as_deref(), term).await?,
        lease_id: app.service.mint_lease_id(),
    })
}

pub(crate) async fn acquire_many<R: Replicator>(
    app: &App<R>,
    request: wire::AcquireManyRequest,
    key: Option<&str>,
) -> Result<AcquireMany, Refusal> {
    let count = request.locks.len();
    let most = limits::LOCKS_PER_ACQUIRE_MAX;
    if count == 0 || count > most {
        let detail = format!("`locks` names {count} locks; one request takes 1 to {most}");
        return Err(Refusal::bad_request(detail));
    }
    let term = term(request.ttl_ms, request.session_id.as_deref())?;
    let claim = |one: &wire::ClaimRequest| {
        name::check_new(&one.name)?;
        Ok::<_, Refusal>(Claim {
            lease_id: app.service.mint_lease_id(),
            name: name::checked(&one.name)?,
            mode: mode_of(one.mode, one.permits, one.limit)?,
            lock_delay: LockDelay::new(one.lock_delay_ms.unwrap_or(0))?,
        })
    };
    Ok(AcquireMany {
        claims: request.locks.iter().map(claim).collect::<Result<_, _>>()?,
        term,
        wait: WaitMs::new(request.wait_ms.unwrap_or(0))?,
        grace: Grace::new(request.grace_ms.unwrap_or(limits::GRACE_MS_DEFAULT))?,
        request_id: request_id(request.request_id.as_deref(), key)?,
        metadata: metadata_of(request.metadata)?,
        owner: owner(app, request.owner.as_deref(), term).await?,
    })
}

/// A request for one lock as a command. Only one with terms needs nodes that know them.
pub(crate) fn one(acquire: Acquire, terms: &wire::Terms) -> Result<Command, Refusal> {
    if *terms == wire::Terms::default() {
        return Ok(Command::Acquire(acquire));
    }
    many(alone(acquire), terms)
}

/// A request for one lock as one for several.
pub(crate) fn alone(acquire: Acquire) -> AcquireMany {
    let Acquire { lease_id, name, mode, lock_delay, .. } = acquire;
    AcquireMany {
        claims: vec![Claim { lease_id, name, mode, lock_delay }],
        owner: acquire.owner,
        term: acquire.term,
        wait: acquire.wait,
        grace: acquire.grace,
        request_id: acquire.request_id,
        metadata: acquire.metadata,
    }
}

/// A request for several locks as a command.
pub(crate) fn many(request: AcquireMany, terms: &wire::Terms) -> Result<Command, Refusal> {
    if *terms == wire::Terms::default() {
        return Ok(Command::AcquireMany(request));
    }
    Ok(Command::AcquireAs(Box::new(with_terms(request, terms)?)))
}

/// Adds the terms to an acquire, also if they are empty.
pub(crate) fn with_terms(request: AcquireMany, terms: &wire::Terms) -> Result<AcquireAs, Refusal> {
    let terms = terms_of(terms)?;
    let is_exclusive = request.claims.iter().all(|claim| claim.mode == Mode::Exclusive);
    if terms.build.is_some() && (terms.is_any || request.claims.len() > 1 || !is_exclusive) {
        return Err(Refusal::bad_request("`build` is for one lock that is held exclusively"));
    }
    if terms.is_any && !is_exclusive {
        return Err(Refusal::bad_request("`any` is for locks that are held exclusively"));
    }
    let metadata = match terms.passes.as_deref() {
        Some(Passes::All(reason)) => overriding(request.metadata, reason),
        Some(Passes::Under(_)) | None => request.metadata,
    };
    Ok(AcquireAs { request: AcquireMany { metadata, ..request }, terms })
}

/// The metadata with the reason for an override, which others then see with the holder. Leaves the reason out if there is
/// no room: an urgent request is not refused for that.
fn overriding(metadata: Metadata, reason: &Reason) -> Metadata {
    let mut map = wire::Metadata::from(metadata.clone());
    map.insert(OVERRIDE.to_owned(), reason.as_str().to_owned());
    Metadata::try_from(map).unwrap_or(metadata)
}

fn terms_of(terms: &wire::Terms) -> Result<Terms, Refusal> {
    let passes = match (&terms.under, &terms.overrides) {
        (Some(_), Some(_)) => {
            return Err(Refusal::bad_request(
                "send either `under` with the lease id of a freeze, or `override` with a reason",
            ));
        }
        (Some(lease_id), None) => Some(Passes::Under(name::lease_id(lease_id)?)),
        (None, Some(reason)) => Some(Passes::All(
            Reason::new(reason)
                .map_err(|why| Refusal::bad_request(format!("`override`: {why}")))?,
        )),
        (None, None) => None,
    };
    Ok(Terms {
        max_hold: terms.max_hold_ms.map(MaxHold::new).transpose()?,
        min_hold: terms.min_hold_ms.map(MinHold::new).transpose()?,
        build: terms.build,
        priority: Priority::try_from(terms.priority.unwrap_or_default())?,
        is_any: terms.any.unwrap_or_default(),
        passes: passes.map(Box::new),
        except: Vec::new(),
    })
}

/// The owner as given, or that of the session.
pub(crate) async fn owner<R: Replicator>(
    app: &App<R>,
    given: Option<&str>,
    term: LeaseTerm,
) -> Result<Owner, Refusal> {
    match (given, term) {
        (Some(owner), _) => Ok(Owner::new(owner)?),
        (None, LeaseTerm::Session(id)) => {
            match Box::pin(app.service.session(&app.request, id)).await? {
                SessionView::Open(info) => Ok(info.owner),
                SessionView::Ended { how } => Err(Refusal::session_gone(how)),
                SessionView::Unknown => Err(Refusal::session_unknown()),
            }
        }
        (None, LeaseTerm::Ttl(_) | LeaseTerm::Forever) => Err(Refusal::bad_request(
            "`owner` is missing: send a text that tells people who you are",
        )),
    }
}

/// The mode as a request says it: permits and their limit belong to one mode alone.
pub(crate) fn mode_of(
    mode: Option<wire::Mode>,
    permits: Option<u64>,
    limit: Option<u64>,
) -> Result<Mode, Refusal> {
    match (mode.unwrap_or_default(), permits, limit) {
        (wire::Mode::Exclusive, None, None) => Ok(Mode::Exclusive),
        (wire::Mode::Shared, None, None) => Ok(Mode::Shared),
        (wire::Mode::Permits, permits, Some(limit)) => {
            Ok(Mode::Permits(Permits::new(permits.unwrap_or(1), limit)?))
        }
        (wire::Mode::Permits, _, None) => Err(Refusal::bad_request(
            "`limit` is missing: send the number of all permits, the same in each request",
        )),
        (wire::Mode::Exclusive | wire::Mode::Shared, _, _) => {
            Err(Refusal::bad_request("`permits` and `limit` need \"mode\": \"permits\""))
        }
    }
}

/// How the asked-for lease stays alive: by a session, or by a TTL that must be given.
pub(crate) fn term(ttl: wire::TtlMs, session: Option<&str>) -> Result<LeaseTerm, Refusal> {
    match (session, ttl) {
        (Some(id), wire::TtlMs::Absent) => Ok(LeaseTerm::Session(name::session_id(id)?)),
        (Some(_), wire::TtlMs::Forever | wire::TtlMs::Ms(_)) => Err(Refusal::bad_request(
            "send either ttl_ms or session_id: a session keeps its leases alive",
        )),
        (None, wire::TtlMs::Ms(ms)) => Ok(LeaseTerm::Ttl(Ttl::new(ms)?)),
        (None, wire::TtlMs::Forever) => Ok(LeaseTerm::Forever),
        (None, wire::TtlMs::Absent) => Err(Refusal::bad_request(
            "ttl_ms is missing: send a number of milliseconds, or null for a lock without expiry",
        )),
    }
}

/// The request id of body or header; two different ones are refused.
pub(crate) fn request_id(
    body: Option<&str>,
    header: Option<&str>,
) -> Result<Option<RequestId>, Refusal> {
    let body = body.map(name::request_id).transpose()?;
    let header = header.map(name::request_id).transpose()?;
    match (body, header) {
        (Some(body), Some(header)) if body != header => {
            Err(Refusal::bad_request("request_id and Idempotency-Key differ; send one of them"))
        }
        (body, header) => Ok(body.or(header)),
    }
}

/// The metadata as given, without the key under which nodes tell of overrides.
pub(crate) fn metadata_of(map: Option<wire::Metadata>) -> Result<Metadata, Refusal> {
    let mut map = map.unwrap_or_default();
    map.remove(OVERRIDE);
    Ok(Metadata::try_from(map)?)
}
