//! Builds the human-readable explanation of why a lock is unavailable, for errors, inspections and
//! `queued` events.

use oarlock_client::stream::{Cause, Why};
use oarlock_client::wire::{self, Freeze};
use oarlock_core::history::PastGrant;
use oarlock_core::ids::Reason;
use oarlock_core::outcome::{Contention, EndReason, HOLDERS_SHOWN_MAX};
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
    /// Whether the lock records a lock-delay, which it does from feature level 7 on.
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
    let cause = match (contention.closed_until, contention.holder_count, contention.queue_length) {
        (Some(_), _, _) => Cause::LockDelay,
        (None, 0, 0) => Cause::Free,
        (None, 0, _) => Cause::Queue,
        (None, _, _) => Cause::Held,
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
        holders: contention.holders.iter().map(|it| translate::holder(it, now)).collect(),
        ahead: contention.queue_length,
        reopens_in_ms: remaining(contention.closed_until, now),
        estimate_ms: None,
    }
}

/// Describes who froze a lock, since when and why, as a sentence fragment.
pub(crate) fn frozen(freezes: &[Freeze]) -> String {
    let one = |freeze: &Freeze| {
        let end = freeze
            .ends_in_ms
            .map_or_else(|| "until lifted".to_owned(), |ms| format!("for {} more", span_ms(ms)));
        let reason = freeze.reason.as_ref().map(|reason| format!(": \"{}\"", truncated(reason)));
        let since = freeze.since.get(..16).unwrap_or(&freeze.since).replace('T', " ");
        let reason = reason.unwrap_or_default();
        let who = wire::who(&freeze.owner, &freeze.metadata);
        format!("`{}` by {who} since {since} UTC, {end}{reason}", freeze.name)
    };
    escape_line(&freezes.iter().map(one).collect::<Vec<_>>().join("; "))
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
    let closed_ms = remaining(contention.closed_until, now);
    let closed = closed_ms.map(|ms| describe_delay(context, ms));
    // A lock in lock-delay is rarely held, so holders are mentioned only if there are any.
    let is_held = contention.holder_count > 0;
    let held = (is_held || closed.is_none())
        .then(|| describe_holders(contention, now, context.is_reserved));
    let waiting = match contention.queue_length {
        0 if closed.is_some() => None,
        0 => Some("no waiters".to_owned()),
        1 => Some("1 waiter".to_owned()),
        more => Some(format!("{more} waiters")),
    };
    let parts: Vec<String> = closed.into_iter().chain(held).chain(waiting).collect();
    parts.join(", ")
}

/// Describes the lock-delay or minimum hold time that keeps a lock unavailable for `ms` more.
fn describe_delay(context: &ContentionContext, ms: u64) -> String {
    let left = span_ms(ms);
    let loss = context.loss.as_ref().and_then(|it| Some((it, it.end.as_ref()?)));
    let cause = match loss {
        None if context.has_minimum => return format!("in its minimum hold time for {left} more"),
        None if context.has_delay => return format!("in lock-delay for {left} more"),
        None => return format!("in a lock-delay or minimum hold time for {left} more"),
        Some((_, end)) if end.end_reason == EndReason::Forced => {
            let reason = end.reason.as_ref().filter(|reason| is_specified(reason));
            reason.map_or_else(|| "force-released".to_owned(), |it| format!("force-released: {it}"))
        }
        Some((grant, _)) => {
            let who = translate::who(&grant.owner, &grant.metadata);
            let is_max_hold = grant.reached_max_hold();
            let how = if is_max_hold { "reached its maximum hold time" } else { "expired" };
            format!("its last holder, {who}, {how}")
        }
    };
    format!("in lock-delay for {left} more ({cause})")
}

fn describe_holders(contention: &Contention, now: LeaseTime, is_reserved: bool) -> String {
    let Some(first) = contention.holders.first() else { return "no holder".to_owned() };
    let unless = if is_reserved { "" } else { " unless renewed" };
    let left = remaining(first.deadline, now)
        .map_or_else(|| "without expiry".to_owned(), |ms| format!("{} left{unless}", span_ms(ms)));
    let others = match contention.holder_count.saturating_sub(1) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let renewed = if first.renewed_at > first.granted_at {
        format!("renewed {} ago, ", span_ms(now.ms_since(first.renewed_at)))
    } else {
        String::new()
    };
    let text = |key| translate::metadata_value(&first.metadata, key).map(|text| truncated(&text));
    let reason = text("reason").map(|reason| format!(": \"{reason}\"")).unwrap_or_default();
    let who = translate::who(&first.owner, &first.metadata);
    // Omit the job link if the owner already contains it.
    let link = text("job").or_else(|| text("url")).filter(|job| !who.contains(job.as_str()));
    let job = link.map(|job| format!(" {job}")).unwrap_or_default();
    let token = first.token.0;
    format!("held by {who} (token {token}, {renewed}{left}){others}{reason}{job}")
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
