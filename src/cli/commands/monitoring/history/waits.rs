//! Describes the waits that ended without a grant, for the table and the timeline.

use std::fmt::Write as _;

use oarlock_client::wire::{Blocker, Metadata, PastWait};
use oarlock_core::command::KEPT_KEY;

use crate::cli::output::rejection::reason_suffix;

/// The metadata key under which nodes store the reason for an override.
pub(super) const OVERRIDE_KEY: &str = "oarlock.override";

/// Formats an owner with its metadata.
pub(super) type DisplayName<'a> = &'a dyn Fn(&str, &Metadata) -> String;

/// Describes how a wait ended, as in `timed out`.
pub(super) fn describe_end(wait: &PastWait) -> String {
    let mut text = match wait.how.as_str() {
        "wait-timeout" => "timed out".to_owned(),
        "released" => "cancelled".to_owned(),
        "abandoned" => "disconnected".to_owned(),
        "forced" => "removed".to_owned(),
        other => other.replace('-', " "),
    };
    if wait.requests > 1 {
        let _ = write!(text, " ({} requests)", wait.requests);
    }
    if let Some(reason) = &wait.reason {
        let _ = write!(text, ": {reason}");
    }
    text
}

/// Describes what was in the way of a wait, as in `blocked by ann (token 7)`.
pub(super) fn describe_blockers(wait: &PastWait, display_name: DisplayName<'_>) -> Option<String> {
    if wait.blocked_by.is_empty() {
        return wait.multi_lock.then(|| "blocked at another lock of its request".to_owned());
    }

    let mut parts = Vec::new();
    for blocker in &wait.blocked_by {
        let place =
            if blocker.lock == wait.lock { String::new() } else { format!("at {} ", blocker.lock) };
        let time = if blocker.started_later { "at the end " } else { "" };
        parts.push(format!("{place}{time}by {}", describe_blocker(blocker, display_name)));
    }
    Some(format!("blocked {}", parts.join(", and ")))
}

fn describe_blocker(blocker: &Blocker, display_name: DisplayName<'_>) -> String {
    let Blocker { metadata, .. } = blocker;
    let mut client = match &blocker.owner {
        Some(owner) => display_name(owner, metadata),
        None => "an earlier holder".to_owned(),
    };
    if let Some(token) = blocker.token
        && blocker.frozen.is_none()
    {
        let _ = write!(client, " (token {token})");
    }

    let reason = reason_suffix(metadata.get("reason").or(metadata.get(OVERRIDE_KEY)));
    match (blocker.kind.as_str(), &blocker.frozen) {
        (_, Some(frozen)) => format!("the freeze of {frozen} by {client}{reason}"),
        ("lock-delay", _) => format!("the lock-delay after {client}"),
        ("min-hold", _) => format!("the minimum hold time of {client}"),
        ("waiter", _) => format!("the earlier waiter {client}{reason}"),
        _ if metadata.contains_key(KEPT_KEY) => format!("{client}, kept after a failure{reason}"),
        _ if blocker.others > 0 => format!("{client} and {} more{reason}", blocker.others),
        _ => format!("{client}{reason}"),
    }
}
