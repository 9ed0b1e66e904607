//! Requests as commands of the core.

use oarlock_client::wire::{self, BACKGROUND_KEY, HOLDER_KEY, ONCE_KEY, WithTerms};
use oarlock_core::command::{
    Acquire, AcquireAs, AcquireMany, AcquireOnce, Claim, Command, LEVEL_OF_HOLDER_RULES,
    LEVEL_OF_NAMED_HOLDERS, LeaseTerm, Mode,
};
use oarlock_core::history::{BUILD_KEY, MAX_HOLD_KEY};
use oarlock_core::ids::{LockName, Metadata, Owner, Permits, Reason, RequestId};
use oarlock_core::limits;
use oarlock_core::named::{AcquireWith, AsHolder, LeaseKind};
use oarlock_core::query::SessionView;
use oarlock_core::terms::{Passes, Priority, Terms};
use oarlock_core::time::{Grace, LockDelay, MaxHold, MinHold, Ttl, Wait as WaitMs};
use oarlock_service::replicator::Replicator;

use super::named::{self, LeaseFields};
use super::ticks;
use crate::http::app::App;
use crate::http::wire::error::Refusal;
use crate::http::wire::name;
use crate::http::wire::translate::IDENTITY_KEY;

/// The key of metadata under which nodes, and no clients, keep the reason for an override.
pub(crate) const OVERRIDE: &str = "oarlock.override";

/// A request for one lock as a command. Only one with terms needs nodes that know them.
pub(crate) async fn one<R: Replicator>(
    app: &App<R>,
    lock: LockName,
    wanted: WithTerms<wire::AcquireRequest>,
    key: Option<&str>,
) -> Result<Command, Refusal> {
    if wanted.terms == wire::Terms::default() {
        return Ok(Command::Acquire(acquire(app, lock, wanted.request, key).await?));
    }
    // Boxed, because most requests have no terms and need not have room for this.
    let once = wanted.terms.once;
    scheduled(app, Box::pin(one_with_terms(app, lock, wanted, key)).await?, once)
}

/// A request for one lock in the form that can say everything.
pub(crate) async fn one_with_terms<R: Replicator>(
    app: &App<R>,
    lock: LockName,
    wanted: WithTerms<wire::AcquireRequest>,
    key: Option<&str>,
) -> Result<AcquireWith, Refusal> {
    let WithTerms { mut request, terms } = wanted;
    let fields = LeaseFields {
        owner: &mut request.owner,
        ttl_ms: &mut request.ttl_ms,
        session_id: request.session_id.as_deref(),
        wait_ms: request.wait_ms,
    };
    let holder = named::holder(app, &terms, fields)?;
    with_terms(alone(acquire(app, lock, request, key).await?), &terms, holder)
}

/// A request for several locks as a command.
pub(crate) async fn many<R: Replicator>(
    app: &App<R>,
    wanted: WithTerms<wire::AcquireManyRequest>,
    key: Option<&str>,
) -> Result<Command, Refusal> {
    let WithTerms { mut request, terms } = wanted;
    let fields = LeaseFields {
        owner: &mut request.owner,
        ttl_ms: &mut request.ttl_ms,
        session_id: request.session_id.as_deref(),
        wait_ms: request.wait_ms,
    };
    let holder = named::holder(app, &terms, fields)?;
    let many = acquire_many(app, request, key).await?;
    if terms == wire::Terms::default() {
        return Ok(Command::AcquireMany(many));
    }
    scheduled(app, with_terms(many, &terms, holder)?, terms.once)
}

/// The command for a request that may be the start of a scheduled job.
pub(crate) fn scheduled<R: Replicator>(
    app: &App<R>,
    mut with: AcquireWith,
    once: Option<wire::Once>,
) -> Result<Command, Refusal> {
    let Some(once) = once else { return Ok(oldest_form(with)) };
    Ok(match ticks::job_start(app, &mut with, once)? {
        Some(start) => Command::AcquireOnce(Box::new(AcquireOnce { asked: with.asked, start })),
        None => oldest_form(with),
    })
}

/// The command for a request that the oldest nodes know.
pub(crate) fn oldest_form(with: AcquireWith) -> Command {
    match with {
        AcquireWith { asked, holder: None, take_over: None, any_count: None } => {
            Command::AcquireAs(Box::new(asked))
        }
        with => Command::AcquireWith(Box::new(with_request_id(with))),
    }
}

/// Gives a request for kept leases a request id if it has none. The service repeats it after a lost answer, and by its name
/// alone a late copy would undo a newer request of the holder.
fn with_request_id(mut with: AcquireWith) -> AcquireWith {
    let is_kept = with.holder.as_ref().is_some_and(|it| matches!(it.kind, LeaseKind::Kept { .. }));
    let request = &mut with.asked.request;
    if let Some(first) = request.claims.first()
        && is_kept
    {
        request.request_id.get_or_insert(RequestId(first.lease_id.0));
    }
    with
}

async fn acquire<R: Replicator>(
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
        wait: wait(app, request.wait_ms)?,
        grace: Grace::new(request.grace_ms.unwrap_or(limits::GRACE_MS_DEFAULT))?,
        metadata: metadata_of(request.metadata)?,
        mode: mode_of(request.mode, request.permits, request.limit)?,
        lock_delay: LockDelay::new(request.lock_delay_ms.unwrap_or(0))?,
        owner: owner(app, request.owner.as_deref(), term).await?,
        lease_id: app.service.mint_lease_id(),
    })
}

async fn acquire_many<R: Replicator>(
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
        wait: wait(app, request.wait_ms)?,
        grace: Grace::new(request.grace_ms.unwrap_or(limits::GRACE_MS_DEFAULT))?,
        request_id: request_id(request.request_id.as_deref(), key)?,
        metadata: metadata_of(request.metadata)?,
        owner: owner(app, request.owner.as_deref(), term).await?,
    })
}

/// The wait of a request, shortened to one hour while the cluster cannot store a longer one.
fn wait<R: Replicator>(app: &App<R>, wait_ms: Option<u64>) -> Result<WaitMs, Refusal> {
    let wait = WaitMs::new(wait_ms.unwrap_or(0))?;
    if wait.ms() > limits::WAIT_MS_MAX && !app.service.is_at_level(LEVEL_OF_HOLDER_RULES) {
        return Ok(WaitMs::new(limits::WAIT_MS_MAX)?);
    }
    Ok(wait)
}

/// A request for one lock as one for several.
fn alone(acquire: Acquire) -> AcquireMany {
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

/// Adds the terms and the holder to an acquire, also if there are none.
fn with_terms(
    mut request: AcquireMany,
    wanted: &wire::Terms,
    holder: Option<AsHolder>,
) -> Result<AcquireWith, Refusal> {
    let terms = terms_of(wanted)?;
    let take_over = named::take_over(wanted, request.claims.len())?;
    let any_count = any_count(wanted, request.claims.len())?;
    let is_exclusive = request.claims.iter().all(|claim| claim.mode == Mode::Exclusive);
    if terms.build.is_some() && (terms.is_any || request.claims.len() > 1 || !is_exclusive) {
        return Err(Refusal::bad_request("`build` is for one lock that is held exclusively"));
    }
    if terms.is_any && !is_exclusive {
        return Err(Refusal::bad_request("`any` is for locks that are held exclusively"));
    }
    if let Some(holder) = &holder {
        request.metadata = named::labelled(request.metadata, holder)?;
    }
    if let Some(Passes::All(reason)) = terms.passes.as_deref() {
        request.metadata = overriding(request.metadata, reason);
    }
    Ok(AcquireWith { asked: AcquireAs { request, terms }, holder, take_over, any_count })
}

/// How many locks a request for any of several needs, if more than one.
fn any_count(terms: &wire::Terms, lock_count: usize) -> Result<Option<u8>, Refusal> {
    let Some(count) = terms.count else { return Ok(None) };
    if terms.any != Some(true) {
        return Err(Refusal::bad_request("`count` needs `any`"));
    }
    match u8::try_from(count) {
        Ok(count) if (1..=lock_count).contains(&count.into()) => Ok((count > 1).then_some(count)),
        _ => Err(Refusal::bad_request(format!(
            "`count` is 1 to {lock_count}, the number of locks that the request names, not {count}"
        ))),
    }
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
        (Some(owner), _) => given_owner(app, owner),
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

/// An owner as a client sent it. `@HOST:PID` is the default of a client with a credential, and gets the name of that before it.
pub(crate) fn given_owner<R: Replicator>(app: &App<R>, text: &str) -> Result<Owner, Refusal> {
    let place = text.strip_prefix('@').and_then(|place| place.rsplit_once(':'));
    let is_default = place.is_some_and(|(_, pid)| pid.parse::<u64>().is_ok());
    // An older node would take the same text for another owner, and so refuse a repeat of the request.
    if is_default
        && let Some(name) = app.caller().credential_name()
        && app.service.is_at_level(LEVEL_OF_NAMED_HOLDERS)
        && let Ok(owner) = Owner::new(&format!("{name}{text}"))
    {
        return Ok(owner);
    }
    Ok(Owner::new(text)?)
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

/// The metadata as given, without the keys that only nodes set.
pub(crate) fn metadata_of(map: Option<wire::Metadata>) -> Result<Metadata, Refusal> {
    let mut map = map.unwrap_or_default();
    map.retain(|key, _| {
        ![OVERRIDE, HOLDER_KEY, BACKGROUND_KEY, IDENTITY_KEY, BUILD_KEY, MAX_HOLD_KEY, ONCE_KEY]
            .contains(&key.as_str())
    });
    Ok(Metadata::try_from(map)?)
}
