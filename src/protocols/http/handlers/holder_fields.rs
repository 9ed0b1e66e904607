//! Validates the request fields for named holders (`as`, `inside`, `held`, `background`) and for
//! take-overs (`take_over`, `now`).
//!
//! The identity of a named holder comes from the caller's credential, never from the request. The
//! holder name is also copied into the metadata of each lease, so that users can see it.

use oarlock_client::wire::{self, BACKGROUND_KEY, HOLDER_KEY, TtlMs, TtlScope};
use oarlock_core::ids::{HolderName, Metadata, Reason};
use oarlock_core::limits::ENCLOSING_LEASES_MAX;
use oarlock_core::named::{AsHolder, HolderId, LeaseKind, NewHolderTtl, TakeOver};
use oarlock_core::time::HolderTtl;
use oarlock_service::access::caller::Caller;

use crate::http::app::App;
use crate::http::wire::error::ApiError;
use crate::http::wire::name;
use crate::http::wire::translate::IDENTITY_KEY;

/// The request fields for a lease's owner and lifetime, whose meaning depends on whether the
/// request specifies a named holder.
pub(crate) struct LeaseFields<'a> {
    pub(crate) owner: &'a mut Option<String>,
    pub(crate) ttl_ms: &'a mut TtlMs,
    pub(crate) session_id: Option<&'a str>,
    pub(crate) wait_ms: Option<u64>,
}

/// Returns the id of the caller's named holder with this name.
pub(crate) fn holder_id(caller: &Caller, name: &str) -> Result<HolderId, ApiError> {
    let name =
        HolderName::new(name).map_err(|error| ApiError::bad_request(format!("`as`: {error}")))?;
    Ok(caller.holder(name))
}

/// Parses the named holder of a request, if it has one.
///
/// `fields` is rewritten so that the rest of the request can be parsed like an ordinary acquire.
/// The owner defaults to the holder name. For a persistent lease, `ttl_ms` applies to the holder,
/// so the lease itself gets no TTL.
pub(crate) fn holder(
    app: &App,
    options: &wire::Terms,
    fields: LeaseFields<'_>,
) -> Result<Option<AsHolder>, ApiError> {
    check_prerequisites(options)?;
    let Some(name) = &options.holder else { return Ok(None) };
    let id = holder_id(app.caller(), name)?;

    // A lease with `inside` is command-scoped: it has its own TTL, which its client renews. Any
    // other lease is persistent, and lasts as long as the named holder. A `background` request
    // stays queued without a connection.
    let LeaseFields { owner, ttl_ms, session_id, wait_ms } = fields;
    let is_inside = options.inside == Some(true);
    let is_background = options.background == Some(true);
    if session_id.is_some() {
        return Err(ApiError::bad_request(
            "`as` and `session_id` cannot be combined: a lease belongs to a named holder or to a \
             session",
        ));
    }
    if is_background && is_inside {
        return Err(ApiError::bad_request(
            "`background` and `inside` cannot be combined: a command-scoped lease needs a \
             connected client",
        ));
    }
    if is_background && wait_ms.is_some_and(|ms| ms > 0) {
        return Err(ApiError::bad_request(
            "`background` and `wait_ms` cannot be combined: a background request waits until the \
             named holder expires",
        ));
    }

    let kind = if is_inside {
        command_scoped_kind(options, *ttl_ms)?
    } else {
        let requested_ttl = std::mem::replace(ttl_ms, TtlMs::Forever);
        LeaseKind::Persistent { ttl: persistent_lease_ttl(options, requested_ttl)?, is_background }
    };
    owner.get_or_insert_with(|| name.clone());
    Ok(Some(AsHolder { id, kind, only_if_held: options.held == Some(true) }))
}

/// Rejects a field for named holders that was sent without the field that it depends on.
fn check_prerequisites(options: &wire::Terms) -> Result<(), ApiError> {
    let is_inside = options.inside == Some(true);
    let only_if_held = options.held == Some(true);
    let is_inherited = options.inherited == Some(true);

    // If an `inherited` command cannot join a grant, it competes for the lock, whereas `held`
    // demands a failure.
    if options.enclosing.is_some() && !is_inherited {
        return Err(ApiError::bad_request("`enclosing` requires `inherited`"));
    }
    if is_inherited && (!is_inside || only_if_held) {
        return Err(ApiError::bad_request(
            "`inherited` requires `inside`, and cannot be combined with `held`",
        ));
    }

    let dependent_fields = [
        ("inside", is_inside),
        ("held", only_if_held),
        ("background", options.background == Some(true)),
        ("ttl_scope", options.ttl_scope.is_some()),
    ];
    for (field, is_set) in dependent_fields {
        if is_set && options.holder.is_none() {
            return Err(ApiError::bad_request(format!("`{field}` requires a holder name in `as`")));
        }
    }
    Ok(())
}

/// Returns how a request for a persistent lease changes the TTL of its holder.
fn persistent_lease_ttl(options: &wire::Terms, ttl: TtlMs) -> Result<NewHolderTtl, ApiError> {
    let is_for_lock = options.ttl_scope == Some(TtlScope::Lock);
    Ok(match ttl {
        TtlMs::Absent => NewHolderTtl::Default,
        TtlMs::Forever if is_for_lock => NewHolderTtl::Exempt,
        TtlMs::Ms(ms) if is_for_lock => NewHolderTtl::AtLeast(HolderTtl::new(ms)?),
        TtlMs::Forever | TtlMs::Ms(_) => holder_ttl(ttl)?,
    })
}

/// Validates a request with `inside`, and returns the kind of its lease. Such a lease covers one
/// command of a named holder, and needs its own TTL to expire if that command dies.
fn command_scoped_kind(options: &wire::Terms, ttl_ms: TtlMs) -> Result<LeaseKind, ApiError> {
    if options.ttl_scope.is_some() {
        return Err(ApiError::bad_request(
            "`inside` and `ttl_scope` cannot be combined: a command-scoped lease has its own TTL",
        ));
    }
    if !matches!(ttl_ms, TtlMs::Ms(_)) {
        return Err(ApiError::bad_request(
            "`inside` requires a number of milliseconds in `ttl_ms`",
        ));
    }

    // The caller has rejected `enclosing` without `inherited`.
    if options.inherited != Some(true) {
        return Ok(LeaseKind::CommandScoped);
    }

    let ids = options.enclosing.as_deref().unwrap_or_default();
    if ids.len() > ENCLOSING_LEASES_MAX {
        let detail = format!("`enclosing` must have at most {ENCLOSING_LEASES_MAX} lease IDs");
        return Err(ApiError::bad_request(detail));
    }
    let enclosing = ids.iter().map(|id| name::lease_id(id)).collect::<Result<_, _>>()?;
    Ok(LeaseKind::Inherited { enclosing })
}

pub(crate) fn holder_ttl(ttl_ms: TtlMs) -> Result<NewHolderTtl, ApiError> {
    Ok(match ttl_ms {
        TtlMs::Absent => NewHolderTtl::Keep,
        TtlMs::Forever => NewHolderTtl::Never,
        TtlMs::Ms(ms) => NewHolderTtl::Ms(HolderTtl::new(ms)?),
    })
}

/// Parses the take-over of a request for `lock_count` locks, if it has one.
///
/// A take-over revokes the current holders of one lock, and moves to the front of its queue. With
/// `now`, it is granted without a delay in which the former holders can stop.
pub(crate) fn take_over(
    options: &wire::Terms,
    lock_count: usize,
) -> Result<Option<TakeOver>, ApiError> {
    let reopens_immediately = options.now == Some(true);
    let Some(reason) = &options.take_over else {
        if reopens_immediately {
            return Err(ApiError::bad_request("`now` requires a reason in `take_over`"));
        }
        return Ok(None);
    };

    // `any` chooses among locks, so it does not specify whose holders to revoke.
    if lock_count > 1 || options.any == Some(true) {
        return Err(ApiError::bad_request("`take_over` requires a single lock"));
    }
    if options.held == Some(true) {
        return Err(ApiError::bad_request(
            "`take_over` and `held` cannot be combined: `held` only joins an existing grant",
        ));
    }

    let reason = Reason::new(reason)
        .map_err(|error| ApiError::bad_request(format!("`take_over`: {error}")))?;
    Ok(Some(TakeOver { reason, reopens_immediately }))
}

/// Adds the holder name, the identity mark and the background flag to a client's metadata.
pub(crate) fn with_holder_metadata(
    metadata: Metadata,
    holder: &AsHolder,
) -> Result<Metadata, ApiError> {
    let mut entries = wire::Metadata::from(metadata);
    entries.insert(HOLDER_KEY.to_owned(), holder.id.name.to_string());
    if let Some(mark) = identity_mark(&holder.id) {
        entries.insert(IDENTITY_KEY.to_owned(), mark);
    }
    if let LeaseKind::Persistent { is_background: true, .. } = holder.kind {
        entries.insert(BACKGROUND_KEY.to_owned(), "true".to_owned());
    }

    Metadata::try_from(entries).map_err(|error| {
        ApiError::bad_request(format!(
            "`metadata` is too large once the holder name in `as` is added: {error}"
        ))
    })
}

/// Whether a lease with this metadata belongs to the holder, and not to another identity that uses
/// the same name.
pub(crate) fn belongs_to(metadata: &Metadata, holder: &HolderId) -> bool {
    has_name_of(metadata, holder) && metadata.get(IDENTITY_KEY) == identity_mark(holder).as_deref()
}

/// Whether a lease with this metadata belongs to any holder with the same name.
pub(crate) fn has_name_of(metadata: &Metadata, holder: &HolderId) -> bool {
    metadata.get(HOLDER_KEY) == Some(holder.name.as_str())
}

fn identity_mark(holder: &HolderId) -> Option<String> {
    holder.identity.map(|identity| format!("{:016x}", identity.0 >> 64))
}
