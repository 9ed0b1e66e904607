//! Builds the human-readable explanation of why a lock is unavailable, for errors, inspections and
//! `queued` events.

use oarlock_client::stream::{Cause, Why};
use oarlock_client::wire::{self, Freeze};
use oarlock_core::command::{KEPT_KEY, RESULT_KEY};
use oarlock_core::history::{PastEnd, PastGrant};
use oarlock_core::ids::{LockName, Reason};
use oarlock_core::outcome::{Contention, EndReason, HOLDERS_SHOWN_MAX, Holder};
use oarlock_core::query::LockView;
use oarlock_core::time::LeaseTime;
use oarlock_text::duration::span_ms;
use oarlock_text::escape::escape_line;

use super::translate::{self, remaining};

/// Maximum number of characters of a client's reason that an error message quotes.
const REASON_CHARS_MAX: usize = 200;

/// The reason that is recorded for a force release if the operator gave none.
pub(crate) const UNSPECIFIED: &str = "unspecified";

/// Facts about an unavailable lock that are not part of its [`Contention`] and that the gateway
/// node looks up separately. The default has none.
#[derive(Debug, Default)]
pub(crate) struct ContentionContext {
    /// The grant whose loss started the lock-delay.
    pub(crate) loss: Option<PastGrant>,
    /// Whether the lock is unavailable because of a minimum hold time.
    pub(crate) has_minimum: bool,
    /// Whether the lock records a lock-delay.
    pub(crate) has_delay: bool,
    /// Whether the first holder's lease is a reservation, which needs no renewals.
    pub(crate) is_reserved: bool,
}

/// Extracts the part of a lock's state that errors report.
pub(crate) fn of_view(view: &LockView) -> Contention {
    Contention {
        name: view.name.clone(),
        holders: view.holders.iter().take(HOLDERS_SHOWN_MAX).cloned().collect(),
        holder_count: view.holder_count,
        queue_length: view.queue_length,
        closed_until: view.closed_until,
    }
}

/// Explains a contention without additional context and without a wait estimate.
pub(crate) fn why(contention: &Contention, now: LeaseTime) -> Why {
    why_with(contention, now, &ContentionContext::default())
}

/// Explains a contention with the gateway node's context, without a wait estimate.
pub(crate) fn why_with(
    contention: &Contention,
    now: LeaseTime,
    context: &ContentionContext,
) -> Why {
    // A lock is closed for a lock-delay after a lost holder, or for the rest of a minimum hold.
    // That comes first, because it blocks a grant whatever the holders and the queue do.
    let cause = if contention.closed_until.is_some() {
        Cause::LockDelay
    } else if contention.holder_count > 0 {
        Cause::Held
    } else if contention.queue_length > 0 {
        Cause::Queue
    } else {
        Cause::Free
    };
    let text = match cause {
        Cause::Free => "free, no waiters".to_owned(),
        Cause::Held | Cause::Queue | Cause::LockDelay => {
            escape_line(&describe_obstacles(contention, now, context))
        }
    };

    Why {
        cause,
        text,
        holders: contention.holders.iter().map(|holder| translate::holder(holder, now)).collect(),
        ahead: contention.queue_length,
        reopens_in_ms: remaining(contention.closed_until, now),
        estimate_ms: None,
    }
}

/// Describes who froze a lock, since when and why, as a sentence fragment.
pub(crate) fn frozen(freezes: &[Freeze]) -> String {
    let descriptions: Vec<String> = freezes.iter().map(describe_freeze).collect();
    escape_line(&descriptions.join("; "))
}

fn describe_freeze(freeze: &Freeze) -> String {
    let owner = wire::who(&freeze.owner, &freeze.metadata);
    // Shorten the RFC 3339 timestamp to minutes: `2026-12-24 18:00`.
    let since = freeze.since.get(..16).unwrap_or(&freeze.since).replace('T', " ");
    let end = match freeze.ends_in_ms {
        Some(ms) => format!("for {} more", span_ms(ms)),
        None => "until lifted".to_owned(),
    };
    let reason = reason_suffix(freeze.reason.as_deref());
    format!("`{}` by {owner} since {since} UTC, {end}{reason}", freeze.name)
}

/// Whether the operator gave a reason, i.e. it is not the placeholder [`UNSPECIFIED`].
pub(crate) fn is_specified(reason: &Reason) -> bool {
    reason.as_str() != UNSPECIFIED
}

/// Describes the lock-delay, holders and waiters that block an acquire, as a sentence fragment.
fn describe_obstacles(
    contention: &Contention,
    now: LeaseTime,
    context: &ContentionContext,
) -> String {
    let mut parts = Vec::new();
    let delay_ms = remaining(contention.closed_until, now);
    if let Some(delay_ms) = delay_ms {
        parts.push(describe_delay(context, delay_ms));
    }

    // During a lock-delay, holders and waiters are mentioned only if there are any.
    let is_delayed = delay_ms.is_some();
    if contention.holder_count > 0 || !is_delayed {
        parts.push(describe_holders(contention, now, context.is_reserved));
    }
    if contention.holders.iter().any(is_kept) {
        parts.push(describe_kept(&contention.name));
    } else if let Some(holder) = contention.holders.first() {
        parts.extend(translate::holder(holder, now).warning());
    }
    match contention.queue_length {
        0 if is_delayed => {}
        0 => parts.push("no waiters".to_owned()),
        1 => parts.push("1 waiter".to_owned()),
        count => parts.push(format!("{count} waiters")),
    }
    parts.join(", ")
}

/// Whether a failure report has kept this grant. Earlier clients set [`KEPT_KEY`] themselves,
/// and need the name of a holder to release the lock.
pub(crate) fn is_kept(holder: &Holder) -> bool {
    holder.metadata.get(KEPT_KEY).is_some() && holder.metadata.get(RESULT_KEY).is_some()
}

/// Says that a lock was kept after a failure and how to release it, as a sentence fragment.
pub(crate) fn describe_kept(name: &LockName) -> String {
    // Users paste the command into a shell.
    let name = name.as_str();
    let is_plain =
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_./:@-".contains(&byte));
    let argument =
        if is_plain { name.to_owned() } else { format!("'{}'", name.replace('\'', r"'\''")) };
    let separator = if name.starts_with('-') { "-- " } else { "" };
    format!("kept after a failure until `oarlock release {separator}{argument}`")
}

/// Describes the lock-delay or minimum hold time that keeps a lock unavailable for `ms` more.
fn describe_delay(context: &ContentionContext, ms: u64) -> String {
    let remaining = span_ms(ms);
    if let Some(grant) = &context.loss
        && let Some(end) = &grant.end
    {
        return format!("in lock-delay for {remaining} more ({})", describe_loss(grant, end));
    }

    // The cause is unknown if this node lags behind the leader.
    let state = if context.has_minimum {
        "its minimum hold time"
    } else if context.has_delay {
        "lock-delay"
    } else {
        "a lock-delay or minimum hold time"
    };
    format!("in {state} for {remaining} more")
}

/// Describes how the last holder lost a lock that is now in lock-delay.
fn describe_loss(grant: &PastGrant, end: &PastEnd) -> String {
    if end.end_reason == EndReason::Forced {
        return match &end.reason {
            Some(reason) if is_specified(reason) => format!("force-released: {reason}"),
            Some(_) | None => "force-released".to_owned(),
        };
    }

    let owner = translate::who(&grant.owner, &grant.metadata);
    let cause = if grant.reached_max_hold() { "reached its maximum hold time" } else { "expired" };
    format!("its last holder, {owner}, {cause}")
}

/// Describes the first holder of a lock, and counts the others.
fn describe_holders(contention: &Contention, now: LeaseTime, is_reserved: bool) -> String {
    let Some(holder) = contention.holders.first() else { return "no holder".to_owned() };
    let owner = translate::who(&holder.owner, &holder.metadata);

    // The expiry of a command renews its named holder. If that holder never expires, a recent
    // renewal would suggest that a dead client is alive, and nothing would correct it.
    let is_sign_of_life = !translate::holder(holder, now).outlives_its_client();
    let renewal = if is_sign_of_life && holder.renewed_at > holder.granted_at {
        format!("renewed {} ago, ", span_ms(now.ms_since(holder.renewed_at)))
    } else {
        String::new()
    };
    let expiry = match remaining(holder.deadline, now) {
        Some(ms) if is_reserved => format!("{} left", span_ms(ms)),
        Some(ms) => format!("{} left unless renewed", span_ms(ms)),
        None => "without expiry".to_owned(),
    };
    let others = match contention.holder_count.saturating_sub(1) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };

    let reason = reason_suffix(holder.metadata.get("reason"));
    let link = holder.metadata.get("job").or_else(|| holder.metadata.get("url"));
    // Omit the job link if the owner already contains it.
    let job = match link.map(truncated) {
        Some(link) if !owner.contains(&link) => format!(" {link}"),
        Some(_) | None => String::new(),
    };

    let token = holder.token.0;
    format!("held by {owner} (token {token}, {renewal}{expiry}){others}{reason}{job}")
}

/// Quotes a client's reason, if there is one, for the end of a description.
fn reason_suffix(reason: Option<&str>) -> String {
    match reason {
        Some(reason) => format!(": \"{}\"", truncated(reason)),
        None => String::new(),
    }
}

fn truncated(text: &str) -> String {
    match text.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Describes which time limit made a grant expire.
pub(crate) fn expiry(grant: &PastGrant) -> &'static str {
    if grant.reached_max_hold() {
        "it reached its maximum hold time"
    } else {
        "it was not renewed within its TTL"
    }
}
