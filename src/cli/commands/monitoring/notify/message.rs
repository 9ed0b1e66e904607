//! The texts of notifications. Client-supplied parts are escaped to a single line and truncated.

use std::fmt::Write as _;

use jiff::tz::TimeZone;
use oarlock_client::Client;
use oarlock_client::stream::WatchEvent;
use oarlock_client::wire::{Freeze, Holder, Metadata, PastGrant, Waiter, who};
use oarlock_core::command::RESULT_KEY;
use oarlock_core::history::MAX_HOLD_KEY;
use serde_json::Value;

use super::EventFilter;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners::short_name;
use crate::cli::output::time_format::{Clock, from_wall_ms, now_ms, span_ms, wall_ms};

/// Maximum number of notifications in one message.
pub(super) const BATCH_MAX: usize = 20;
/// Maximum length of a client-supplied part, in characters.
const CLIENT_TEXT_CHARS_MAX: usize = 300;
/// Maximum length of a link. Browsers and chat services reject longer ones.
const LINK_BYTES_MAX: usize = 2_000;
/// Age from which a notification includes its age. It is larger than the expected clock skew.
const AGE_SHOWN_MS_MIN: u64 = 120_000;

/// One notification of `oarlock notify` about a lock, such as a force release or a long wait. A
/// webhook message contains one or more.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Notification {
    /// The machine-readable type: an event of `--on`, or `left-queue`, `waiting`, `held`, `gap`,
    /// `kept-out` or `others`.
    pub(super) kind: &'static str,
    pub(super) lock: String,
    pub(super) text: String,
    /// The link to the holder's CI job.
    pub(super) link: Option<String>,
    /// Wall-clock time of the event.
    pub(super) at_ms: Option<u64>,
}

impl Notification {
    /// Returns the text, with its age appended if it is delivered late.
    pub(super) fn line(&self, now_ms: u64) -> String {
        let Some(at_ms) = self.at_ms else { return self.text.clone() };

        // The age is shown in whole seconds.
        let age_ms = now_ms.saturating_sub(at_ms) / 1_000 * 1_000;
        if age_ms < AGE_SHOWN_MS_MIN {
            return self.text.clone();
        }
        format!("{} ({} ago)", self.text, span_ms(age_ms))
    }
}

impl EventFilter {
    /// Returns the `--on` category of an event, or `None` if it never causes a notification.
    pub(super) fn of(kind: &str, fields: &Value) -> Option<Self> {
        let cause = fields["how"].as_str();
        let is_background = fields["background"] == true;
        // The later release of a kept lock also has the result, but no reason.
        let is_failure = fields["result"].is_string() && fields["reason"].is_string();
        match kind {
            "frozen" => Some(Self::Frozen),
            "thawed" => Some(Self::Thawed),
            "forced" => Some(Self::Forced),
            "expired" | "session-expired" | "command-expired" => Some(Self::Expired),
            "released" | "changed" if is_failure => Some(Self::Failed),
            "granted" if cause == Some("override") => Some(Self::Override),
            "granted" if cause == Some("background") => Some(Self::Granted),
            // Without a notification, the user would keep waiting for a grant that never comes. A
            // user who has released the request knows that already.
            "left-queue" if is_background && cause != Some("released") => Some(Self::Granted),
            _ => None,
        }
    }
}

/// Details of a grant or freeze that its event does not contain.
#[derive(Debug, Default)]
struct Details {
    metadata: Metadata,
    /// Wall-clock time of the event.
    at_ms: Option<u64>,
    /// The total duration of a freeze.
    duration_ms: Option<u64>,
}

impl Details {
    /// Looks up the details by the event's fencing token. Returns `None` if the event has no token,
    /// the request fails, or the cluster no longer has the grant or freeze.
    async fn fetch(client: &Client, category: EventFilter, event: &WatchEvent) -> Option<Self> {
        let token = event.token?;

        // The history does not say when a freeze will end, but the list of active freezes does.
        if category == EventFilter::Frozen {
            let listing = client.freezes(&event.lock).await.ok()?;
            let freeze = listing.freezes.into_iter().find(|freeze| freeze.token == token)?;
            return Some(Self::of_freeze(freeze, now_ms()));
        }

        let grant = client.grant_of_token(token).await.ok()?;
        Some(Self::of_grant(grant, category))
    }

    fn of_freeze(freeze: Freeze, now_ms: u64) -> Self {
        // The node reports the remaining time, and the notification may be late.
        let at_ms = wall_ms(&freeze.since);
        let elapsed_ms = now_ms.saturating_sub(at_ms.unwrap_or(now_ms));
        let duration_ms = freeze.ends_in_ms.map(|left_ms| left_ms.saturating_add(elapsed_ms));
        Self { metadata: freeze.metadata, at_ms, duration_ms }
    }

    fn of_grant(grant: PastGrant, category: EventFilter) -> Self {
        // These two categories report the start of a grant, and the others its end.
        let at_ms = if matches!(category, EventFilter::Override | EventFilter::Granted) {
            wall_ms(&grant.since)
        } else {
            grant.until.as_deref().and_then(wall_ms)
        };
        Self { metadata: grant.metadata, at_ms, duration_ms: None }
    }
}

/// Builds the notification for an event, with any details that the cluster still has.
pub(super) async fn of_event(
    client: &Client,
    category: EventFilter,
    event: &WatchEvent,
) -> Notification {
    let details = Details::fetch(client, category, event).await.unwrap_or_default();

    // Readers of a chat can be in any time zone, so the zone is always printed.
    build_notification(category, event, &details, &Clock::of(TimeZone::system()))
}

/// Builds the notification for an event, with its reason and a link to the job, if there are any.
fn build_notification(
    category: EventFilter,
    event: &WatchEvent,
    details: &Details,
    clock: &Clock,
) -> Notification {
    let (kind, mut text) = describe_event(category, event, details, clock);

    // The event of a thaw or expiry has a reason only if an operator ended another client's grant.
    // Otherwise, show the holder's own reason.
    let mut reason = event.reason.as_ref();
    if reason.is_none() && matches!(category, EventFilter::Thawed | EventFilter::Expired) {
        reason = details.metadata.get("reason");
    }
    if let Some(reason) = reason {
        let _ = write!(text, ": {}", sanitize(reason));
    }

    Notification {
        kind,
        lock: event.lock.clone(),
        text,
        link: job_link(&details.metadata, event.owner.as_deref()),
        at_ms: details.at_ms,
    }
}

/// Returns the kind and the text of an event's notification, without the reason.
fn describe_event(
    category: EventFilter,
    event: &WatchEvent,
    details: &Details,
    clock: &Clock,
) -> (&'static str, String) {
    // The owner in an event already includes the holder name.
    let lock = format_lock(&event.lock);
    let owner = format_owner(event.owner.as_deref().unwrap_or("a client"), &details.metadata);
    let after = match event.held_ms {
        Some(held_ms) => format!(" after {}", span_ms(held_ms)),
        None => String::new(),
    };

    match category {
        EventFilter::Frozen => {
            let mut text = format!("{lock} frozen by {owner}");
            if let Some(at_ms) = details.at_ms
                && let Some(duration_ms) = details.duration_ms
            {
                let end = clock.nearest_minute(from_wall_ms(at_ms.saturating_add(duration_ms)));
                let _ = write!(text, " for {}, until {end}", span_ms(duration_ms));
            }
            ("frozen", text)
        }
        EventFilter::Thawed => {
            ("thawed", format!("freeze of {lock} lifted{after} (frozen by {owner})"))
        }
        EventFilter::Forced => ("forced", format!("{lock} force-released from {owner}{after}")),
        // Only the lease of one command has expired. Its named holder still has the lock.
        EventFilter::Expired if event.kind == "command-expired" => {
            ("expired", format!("a command of {owner} stopped renewing its lease on {lock}"))
        }
        // The history marks a grant with this key if its maximum hold time has ended it.
        EventFilter::Expired if details.metadata.contains_key(MAX_HOLD_KEY) => {
            ("expired", format!("{owner} reached the maximum hold time of {lock}{after}"))
        }
        EventFilter::Expired => ("expired", format!("lease of {owner} on {lock} expired{after}")),
        // The grant has bypassed a freeze or a newer build number.
        EventFilter::Override => {
            ("override", format!("{lock} acquired by {owner} with an override"))
        }
        // This category tells a user who waits in the background how the wait has ended, which can
        // also be without a grant.
        EventFilter::Granted if event.kind == "left-queue" => {
            let cause = sanitize(match event.how.as_deref() {
                Some("forced") => "removed by an operator",
                Some(cause) => cause,
                None => "expired",
            });
            ("left-queue", format!("{owner}, you are no longer waiting for {lock} ({cause})"))
        }
        EventFilter::Granted => ("granted", format!("{owner}, you now hold {lock}")),
        EventFilter::Failed => {
            let was_stopped = details.metadata.get(RESULT_KEY).is_some_and(|it| it == "stopped");
            let result = if was_stopped { "was stopped" } else { "failed" };
            // A lease that is kept changes instead of ending.
            let effect = if event.kind == "changed" { "keeps" } else { "released" };
            ("failed", format!("{owner} {result} and {effect} {lock}{after}"))
        }
    }
}

/// Reports that events were missed because the cluster has discarded them.
pub(super) fn of_gap(prefix: &str) -> Notification {
    let about =
        if prefix.is_empty() { String::new() } else { format!(" about {}", sanitize(prefix)) };
    let text = format!(
        "some notifications{about} were missed, because the cluster has already discarded their \
         events"
    );
    Notification { kind: "gap", lock: prefix.to_owned(), text, ..Notification::default() }
}

/// Reports that an instance is posting without its lock.
pub(super) fn of_blocked_lock(lock: &str, reason: &str) -> Notification {
    let text = format!(
        "oarlock notify cannot acquire its lock {} ({}); notifications continue, but may be \
         duplicated",
        sanitize(lock),
        sanitize(reason)
    );
    Notification { kind: "kept-out", lock: lock.to_owned(), text, ..Notification::default() }
}

/// Reports a hold that has exceeded `--held`.
pub(super) fn of_hold(lock: &str, holder: &Holder) -> Notification {
    let held = span_ms(holder.held_ms);
    let mut text = format!("{} held for {held} by {}", format_lock(lock), format_holder(holder));
    if let Some(reason) = holder.metadata.get("reason") {
        let _ = write!(text, ": {}", sanitize(reason));
    }

    let link = job_link(&holder.metadata, Some(&holder.owner));
    Notification { kind: "held", lock: lock.to_owned(), text, link, at_ms: None }
}

/// Reports a wait that has exceeded `--waiting`.
pub(super) fn of_wait(lock: &str, waiter: &Waiter, holder: Option<&Holder>) -> Notification {
    let owner = sanitize(&who(&waiter.owner, &waiter.metadata));
    let wait_time = span_ms(waiter.waiting_ms);
    let mut text = format!("{}: {owner} has waited for {wait_time}", format_lock(lock));

    // The link leads to the holder's job, which causes the wait.
    let mut link = None;
    if let Some(holder) = holder {
        let _ = write!(text, "; held by {} for {}", format_holder(holder), span_ms(holder.held_ms));
        link = job_link(&holder.metadata, Some(&holder.owner));
    }
    Notification { kind: "waiting", lock: lock.to_owned(), text, link, at_ms: None }
}

/// Summarizes the long waits and holds that did not fit into the message.
pub(super) fn of_omitted(count: usize, prefix: &str) -> Notification {
    let text = format!("and {count} more; see `oarlock list {}`", sanitize(prefix));
    Notification { kind: "others", lock: prefix.to_owned(), text, ..Notification::default() }
}

/// The substitute for notifications that the webhook rejects as malformed.
pub(super) fn of_rejected(count: usize) -> Notification {
    let text =
        format!("the webhook rejected {count} notifications; see the log of `oarlock notify`");
    Notification { kind: "others", text, ..Notification::default() }
}

fn format_holder(holder: &Holder) -> String {
    format_owner(&who(&holder.owner, &holder.metadata), &holder.metadata)
}

/// Formats an owner. A job link is abbreviated if the notification carries the link separately.
fn format_owner(owner: &str, metadata: &Metadata) -> String {
    let is_linked = job_link(metadata, Some(owner)).as_deref() == Some(owner);
    if is_linked { sanitize(&short_name(owner, metadata)) } else { sanitize(owner) }
}

/// Formats the name of a lock, or the scope of a freeze.
fn format_lock(lock: &str) -> String {
    if lock == "/" { "all locks".to_owned() } else { sanitize(lock) }
}

/// Escapes and truncates client-supplied text.
fn sanitize(text: &str) -> String {
    let text = escape_line(text);
    match text.char_indices().nth(CLIENT_TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}\u{2026}", &text[..end]),
        None => text,
    }
}

/// Returns the link to the job, from the metadata or from the owner, which in CI is the link by
/// default.
fn job_link(metadata: &Metadata, owner: Option<&str>) -> Option<String> {
    let job = metadata.get("job").map(String::as_str);
    let url = metadata.get("url").map(String::as_str);
    [job, url, owner].into_iter().flatten().find(|text| is_safe_link(text)).map(str::to_owned)
}

/// Returns true for a web URL without the characters that could end a link in a chat's markup.
fn is_safe_link(text: &str) -> bool {
    let is_web_url = text.starts_with("https://") || text.starts_with("http://");
    let is_printable = text.chars().all(|c| c.is_ascii_graphic());
    let has_markup = text.contains(['<', '>', '|', '"', '`', '\\']);
    is_web_url && is_printable && !has_markup && text.len() <= LINK_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::output::time_format::tests::berlin;

    fn event(owner: &str, reason: &str) -> WatchEvent {
        WatchEvent {
            lock: "prod/".to_owned(),
            owner: Some(owner.to_owned()),
            reason: Some(reason.to_owned()).filter(|reason| !reason.is_empty()),
            held_ms: Some(7_200_000),
            ..WatchEvent::default()
        }
    }

    fn notification(on: EventFilter, owner: &str, reason: &str) -> Notification {
        let at_ms = wall_ms("2026-12-22T11:44:00Z");
        let details = Details { duration_ms: Some(7_199_990), at_ms, ..Details::default() };
        build_notification(on, &event(owner, reason), &details, &berlin())
    }

    #[test]
    fn notification_is_one_short_line() {
        for (on, text) in [
            (EventFilter::Frozen, "prod/ frozen by anna for 2 h, until 14:44 CET: migration"),
            (EventFilter::Thawed, "freeze of prod/ lifted after 2 h (frozen by anna): migration"),
            (EventFilter::Forced, "prod/ force-released from anna after 2 h: migration"),
            (EventFilter::Expired, "lease of anna on prod/ expired after 2 h: migration"),
            (EventFilter::Override, "prod/ acquired by anna with an override: migration"),
        ] {
            assert_eq!(notification(on, "anna", "migration").text, text);
        }
        let late = notification(EventFilter::Forced, "anna", "");
        let at_ms = late.at_ms.expect("the message has a time");
        assert_eq!(late.line(at_ms + 100_000), "prod/ force-released from anna after 2 h");
        assert_eq!(
            late.line(at_ms + 720_000),
            "prod/ force-released from anna after 2 h (12 min ago)"
        );
    }

    #[test]
    fn end_event_shows_holder_reason_and_max_hold() {
        let texts = [("reason", "demo"), (MAX_HOLD_KEY, "over"), ("oarlock.as", "anna")];
        let metadata = texts.map(|(key, text)| (key.to_owned(), text.to_owned())).into();
        let details = Details { metadata, ..Details::default() };
        let text = |on| build_notification(on, &event("anna (ci)", ""), &details, &berlin()).text;
        assert_eq!(
            text(EventFilter::Thawed),
            "freeze of prod/ lifted after 2 h (frozen by anna (ci)): demo"
        );
        assert_eq!(
            text(EventFilter::Expired),
            "anna (ci) reached the maximum hold time of prod/ after 2 h: demo"
        );
    }

    #[test]
    fn dropped_background_request_and_lost_command_are_reported() {
        let text = |kind: &str, how: &str, is_background: bool| {
            let on = EventFilter::of(kind, &json!({ "how": how, "background": is_background }))?;
            let how = Some(how.to_owned());
            let event = WatchEvent { kind: kind.to_owned(), how, ..event("anna", "") };
            Some(build_notification(on, &event, &Details::default(), &berlin()).text)
        };
        let dropped = text("left-queue", "superseded", true);
        assert_eq!(
            dropped.as_deref(),
            Some("anna, you are no longer waiting for prod/ (superseded)")
        );
        assert_eq!(
            text("left-queue", "forced", true).as_deref(),
            Some("anna, you are no longer waiting for prod/ (removed by an operator)")
        );
        assert_eq!(text("left-queue", "released", true), None);
        assert_eq!(text("left-queue", "wait-timeout", false), None);
        let lost = text("command-expired", "", false);
        assert_eq!(lost.as_deref(), Some("a command of anna stopped renewing its lease on prod/"));
    }

    #[test]
    fn client_text_is_escaped_and_truncated() {
        let text = notification(EventFilter::Forced, "a\nb\u{202e}", &"x".repeat(1_000)).text;
        assert!(
            text.starts_with(r"prod/ force-released from a\nb\u{202e} after 2 h: xxx"),
            "{text}"
        );
        assert!(text.ends_with("x\u{2026}") && text.chars().count() < 400, "{text}");
    }

    #[test]
    fn job_link_comes_from_metadata_or_owner() {
        let metadata = |key: &str, link: &str| Metadata::from([(key.to_owned(), link.to_owned())]);
        let ci = Some("https://ci/7".to_owned());
        assert_eq!(job_link(&metadata("job", "https://ci/7"), Some("anna")), ci);
        assert_eq!(job_link(&metadata("url", "https://ci/7"), None), ci);
        assert_eq!(job_link(&Metadata::new(), Some("https://ci/7")), ci);
        let job = "https://github.com/acme/shop/actions/runs/17";
        let forced = notification(EventFilter::Forced, job, "");
        assert_eq!(forced.text, "prod/ force-released from acme/shop #17 after 2 h");
        assert_eq!(forced.link.as_deref(), Some(job));
        for wrong in ["javascript:alert(1)", "https://a|b", "https://a b", "https://a>", "build 7"]
        {
            assert_eq!(job_link(&metadata("job", wrong), None), None, "{wrong}");
        }
    }
}
