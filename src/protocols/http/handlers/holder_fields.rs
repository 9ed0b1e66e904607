//! Validates the request fields for named holders (`as`, `inside`, `held`, `background`) and for
//! take-overs (`take_over`, `now`).
//!
//! The identity of a named holder comes from the caller's credential, never from the request. The
//! holder name is also copied into the metadata of each lease, so that users can see it.

use oarlock_client::wire::{self, BACKGROUND_KEY, HOLDER_KEY, TtlMs, TtlScope};
use oarlock_core::command::LEVEL_OF_HOLDER_RULES;
use oarlock_core::ids::{HolderName, Metadata, Reason};
use oarlock_core::limits::ENCLOSING_LEASES_MAX;
use oarlock_core::named::{AsHolder, HolderId, LeaseKind, NewHolderTtl, TakeOver};
use oarlock_core::time::HolderTtl;
use oarlock_service::access::caller::Caller;
use oarlock_service::replicator::Replicator;

use crate::http::app::App;
use crate::http::wire::error::ApiError;
use crate::http::wire::name;
use crate::http::wire::translate::{self, IDENTITY_KEY};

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
        HolderName::new(name).map_err(|why| ApiError::bad_request(format!("`as`: {why}")))?;
    Ok(caller.holder(name))
}

/// Parses the named holder of a request, if it has one.
///
/// `fields` is rewritten so that the rest of the request can be parsed like an ordinary acquire.
/// The owner defaults to the holder name. For a persistent lease, `ttl_ms` applies to the holder,
/// so the lease itself gets no TTL.
pub(crate) fn holder<R: Replicator>(
    app: &App<R>,
    terms: &wire::Terms,
    fields: LeaseFields<'_>,
) -> Result<Option<AsHolder>, ApiError> {
    let invalid = |why: &str| Err(ApiError::bad_request(why));
    let is_inside = terms.inside == Some(true);
    let only_if_held = terms.held == Some(true);
    let is_background = terms.background == Some(true);
    let is_inherited = terms.inherited == Some(true);
    if terms.enclosing.is_some() && !is_inherited {
        return invalid("`enclosing` requires `inherited`");
    }
    if is_inherited && (!is_inside || only_if_held) {
        return invalid("`inherited` requires `inside`, and cannot be combined with `held`");
    }
    let Some(name) = &terms.holder else {
        let flags = [
            ("inside", is_inside),
            ("held", only_if_held),
            ("background", is_background),
            ("ttl_scope", terms.ttl_scope.is_some()),
        ];
        return match flags.iter().find(|(_, is_set)| *is_set) {
            Some((field, _)) => invalid(&format!("`{field}` requires a holder name in `as`")),
            None => Ok(None),
        };
    };
    let id = holder_id(app.caller(), name)?;
    let LeaseFields { owner, ttl_ms, session_id, wait_ms } = fields;
    if session_id.is_some() {
        return invalid(
            "`as` and `session_id` cannot be combined: a lease belongs to a named holder or to a \
             session",
        );
    }
    if is_background && is_inside {
        return invalid(
            "`background` and `inside` cannot be combined: a command-scoped lease needs a \
             connected client",
        );
    }
    if is_background && wait_ms.is_some_and(|ms| ms > 0) {
        return invalid(
            "`background` and `wait_ms` cannot be combined: a background request waits until the \
             named holder expires",
        );
    }
    let kind = match (is_inside, *ttl_ms) {
        (true, _) if terms.ttl_scope.is_some() => {
            return invalid(
                "`inside` and `ttl_scope` cannot be combined: a command-scoped lease has its own \
                 TTL",
            );
        }
        (true, TtlMs::Ms(_)) if is_inherited => inherited(terms)?,
        (true, TtlMs::Ms(_)) => LeaseKind::Inside,
        (true, TtlMs::Absent | TtlMs::Forever) => {
            return invalid("`inside` requires a number of milliseconds in `ttl_ms`");
        }
        (false, ttl) => {
            *ttl_ms = TtlMs::Forever;
            let ttl = persistent_lease_ttl(app, terms, ttl)?;
            LeaseKind::Kept { ttl, is_background }
        }
    };
    owner.get_or_insert_with(|| name.clone());
    Ok(Some(AsHolder { id, kind, only_if_held }))
}

/// Returns how a request for a persistent lease changes the TTL of its holder.
fn persistent_lease_ttl<R: Replicator>(
    app: &App<R>,
    terms: &wire::Terms,
    ttl: TtlMs,
) -> Result<NewHolderTtl, ApiError> {
    let only_if_held = terms.held == Some(true);
    Ok(match (ttl, terms.ttl_scope) {
        // Level 6 supports only this case without a TTL.
        (TtlMs::Absent, _) if only_if_held && !app.service.is_at_level(LEVEL_OF_HOLDER_RULES) => {
            NewHolderTtl::Keep
        }
        (TtlMs::Absent, _) => NewHolderTtl::Default,
        (TtlMs::Forever, Some(TtlScope::Lock)) => NewHolderTtl::Exempt,
        (TtlMs::Ms(ms), Some(TtlScope::Lock)) => NewHolderTtl::AtLeast(HolderTtl::new(ms)?),
        (ttl, _) => holder_ttl(ttl)?,
    })
}

fn inherited(terms: &wire::Terms) -> Result<LeaseKind, ApiError> {
    let ids = terms.enclosing.as_deref().unwrap_or_default();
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
pub(crate) fn take_over(
    terms: &wire::Terms,
    lock_count: usize,
) -> Result<Option<TakeOver>, ApiError> {
    let invalid = |why: &str| Err(ApiError::bad_request(why));
    let reopens_immediately = terms.now == Some(true);
    let Some(reason) = &terms.take_over else {
        return if reopens_immediately {
            invalid("`now` requires a reason in `take_over`")
        } else {
            Ok(None)
        };
    };
    if lock_count > 1 || terms.any == Some(true) {
        return invalid("`take_over` requires a single lock");
    }
    if terms.held == Some(true) {
        return invalid(
            "`take_over` and `held` cannot be combined: `held` only joins an existing grant",
        );
    }
    let reason =
        Reason::new(reason).map_err(|why| ApiError::bad_request(format!("`take_over`: {why}")))?;
    Ok(Some(TakeOver { reason, reopens_immediately }))
}

/// Adds the holder name, the identity mark and the background flag to a client's metadata.
pub(crate) fn with_holder_metadata(
    metadata: Metadata,
    holder: &AsHolder,
) -> Result<Metadata, ApiError> {
    let mut map = wire::Metadata::from(metadata);
    map.insert(HOLDER_KEY.to_owned(), holder.id.name.to_string());
    map.extend(identity_mark(&holder.id).map(|mark| (IDENTITY_KEY.to_owned(), mark)));
    if let LeaseKind::Kept { is_background: true, .. } = holder.kind {
        map.insert(BACKGROUND_KEY.to_owned(), "true".to_owned());
    }
    Metadata::try_from(map).map_err(|why| {
        ApiError::bad_request(format!(
            "`metadata` is too large once the holder name in `as` is added: {why}"
        ))
    })
}

/// Whether a lease with this metadata belongs to the holder, and not to another identity that uses
/// the same name.
pub(crate) fn belongs_to(metadata: &Metadata, holder: &HolderId) -> bool {
    has_name_of(metadata, holder)
        && translate::metadata_value(metadata, IDENTITY_KEY) == identity_mark(holder)
}

/// Whether a lease with this metadata belongs to any holder with the same name.
pub(crate) fn has_name_of(metadata: &Metadata, holder: &HolderId) -> bool {
    translate::metadata_value(metadata, HOLDER_KEY).as_deref() == Some(holder.name.as_str())
}

fn identity_mark(holder: &HolderId) -> Option<String> {
    holder.identity.map(|identity| format!("{:016x}", identity.0 >> 64))
}
