//! The texts of notifications. Client-supplied parts are escaped to a single line and truncated.

use jiff::tz::TimeZone;
use oarlock_client::Client;
use oarlock_client::stream::WatchEvent;
use oarlock_client::wire::{Freeze, Holder, Metadata, PastGrant, Waiter, who};
use oarlock_core::history::MAX_HOLD_KEY;

use super::EventFilter;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners::short_name;
use crate::cli::output::time_format::{Clock, from_wall_ms, now_ms, span_ms, wall_ms};

/// Maximum number of notifications in one message.
pub(super) const BATCH_MAX: usize = 20;
/// Maximum length of a client-supplied part, in characters.
const PART_MAX: usize = 300;
/// Maximum length of a link. Browsers and chat services reject longer ones.
const LINK_BYTES_MAX: usize = 2_000;
/// Age from which a notification includes its age. It is larger than the expected clock skew.
const OLD_MS: u64 = 120_000;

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
        let age_ms = self.at_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms)) / 1_000 * 1_000;
        if age_ms < OLD_MS {
            return self.text.clone();
        }
        format!("{} ({} ago)", self.text, span_ms(age_ms))
    }
}

impl EventFilter {
    /// Returns the `--on` category of an event, or `None` if it never causes a notification.
    pub(super) fn of(kind: &str, how: Option<&str>, is_background: bool) -> Option<Self> {
        match kind {
            "frozen" => Some(Self::Frozen),
            "thawed" => Some(Self::Thawed),
            "forced" => Some(Self::Forced),
            "expired" | "session-expired" | "command-expired" => Some(Self::Expired),
            "granted" if how == Some("override") => Some(Self::Override),
            "granted" if how == Some("background") => Some(Self::Granted),
            // Without a notification, the user would keep waiting for a grant that never comes.
            "left-queue" if is_background && how != Some("released") => Some(Self::Granted),
            _ => None,
        }
    }
}

/// Details of a grant or freeze that its event does not contain.
#[derive(Debug, Default)]
struct Details {
    metadata: Metadata,
    at_ms: Option<u64>,
    /// The total duration of a freeze.
    lasts_ms: Option<u64>,
}

impl Details {
    async fn of(client: &Client, on: EventFilter, event: &WatchEvent) -> Self {
        let Some(token) = event.token else { return Self::default() };
        if on == EventFilter::Frozen {
            let freezes =
                client.freezes(&event.lock).await.map(|it| it.freezes).unwrap_or_default();
            let freeze = freezes.into_iter().find(|freeze| freeze.token == token);
            return freeze.map(|freeze| Self::of_freeze(freeze, now_ms())).unwrap_or_default();
        }
        client.grant_of_token(token).await.map(|it| Self::of_grant(it, on)).unwrap_or_default()
    }

    fn of_freeze(freeze: Freeze, now_ms: u64) -> Self {
        let at_ms = wall_ms(&freeze.since);
        let gone_by_ms = at_ms.map_or(0, |at_ms| now_ms.saturating_sub(at_ms));
        let lasts_ms = freeze.ends_in_ms.map(|left_ms| left_ms.saturating_add(gone_by_ms));
        Self { metadata: freeze.metadata, at_ms, lasts_ms }
    }

    fn of_grant(grant: PastGrant, on: EventFilter) -> Self {
        let at = if matches!(on, EventFilter::Override | EventFilter::Granted) {
            Some(&grant.since)
        } else {
            grant.until.as_ref()
        };
        let at_ms = at.and_then(|at| wall_ms(at));
        Self { metadata: grant.metadata, at_ms, lasts_ms: None }
    }
}

/// Builds the notification for an event, with any details that the cluster still has.
pub(super) async fn of_event(client: &Client, on: EventFilter, event: &WatchEvent) -> Notification {
    // Readers of a chat can be in any time zone, so the zone is always printed.
    with_details(on, event, &Details::of(client, on, event).await, &Clock::of(TimeZone::system()))
}

fn with_details(
    on: EventFilter,
    event: &WatchEvent,
    details: &Details,
    clock: &Clock,
) -> Notification {
    let lock = name(&event.lock);
    // The owner in an event already includes the holder name.
    let owner = named(event.owner.as_deref().unwrap_or("a client"), &details.metadata);
    let after = event.held_ms.map_or_else(String::new, |ms| format!(" after {}", span_ms(ms)));
    let end = details.at_ms.zip(details.lasts_ms).map_or_else(String::new, |(at_ms, lasts_ms)| {
        let end = from_wall_ms(at_ms.saturating_add(lasts_ms));
        format!(" for {}, until {}", span_ms(lasts_ms), clock.nearest_minute(end))
    });
    // The event of a thaw or expiry has a reason only if an operator ended another client's grant.
    // Otherwise, show the holder's own reason.
    let reason = match (&event.reason, on) {
        (None, EventFilter::Thawed | EventFilter::Expired) => details.metadata.get("reason"),
        (given, _) => given.as_ref(),
    };
    let (kind, text) = match on {
        EventFilter::Frozen => ("frozen", format!("{lock} frozen by {owner}{end}")),
        EventFilter::Thawed => {
            ("thawed", format!("freeze of {lock} lifted{after} (frozen by {owner})"))
        }
        EventFilter::Forced => ("forced", format!("{lock} force-released from {owner}{after}")),
        EventFilter::Expired if event.kind == "command-expired" => {
            ("expired", format!("a command of {owner} stopped renewing its lease on {lock}"))
        }
        EventFilter::Granted if event.kind == "left-queue" => {
            let how = part(match event.how.as_deref() {
                Some("forced") => "removed by an operator",
                how => how.unwrap_or("expired"),
            });
            ("left-queue", format!("{owner}, you are no longer waiting for {lock} ({how})"))
        }
        EventFilter::Expired if details.metadata.contains_key(MAX_HOLD_KEY) => {
            ("expired", format!("{owner} reached the maximum hold time of {lock}{after}"))
        }
        EventFilter::Expired => ("expired", format!("lease of {owner} on {lock} expired{after}")),
        EventFilter::Override => {
            ("override", format!("{lock} acquired by {owner} with an override"))
        }
        EventFilter::Granted => ("granted", format!("{owner}, you now hold {lock}")),
    };
    Notification {
        kind,
        lock: event.lock.clone(),
        text: text + &why(reason.map(String::as_str)),
        link: link(&details.metadata, event.owner.as_deref()),
        at_ms: details.at_ms,
    }
}

/// Reports that events were missed because the cluster has discarded them.
pub(super) fn of_gap(prefix: &str) -> Notification {
    let about = if prefix.is_empty() { String::new() } else { format!(" about {}", part(prefix)) };
    let text = format!(
        "some notifications{about} were missed, because the cluster has already discarded their \
         events"
    );
    Notification { kind: "gap", lock: prefix.to_owned(), text, ..Notification::default() }
}

/// Reports that an instance is posting without its lock.
pub(super) fn of_kept_out(own: &str, why: &str) -> Notification {
    let text = format!(
        "oarlock notify cannot acquire its lock {} ({}); notifications continue, but may be \
         duplicated",
        part(own),
        part(why)
    );
    Notification { kind: "kept-out", lock: own.to_owned(), text, ..Notification::default() }
}

/// Reports a hold that has exceeded `--held`.
pub(super) fn of_hold(lock: &str, holder: &Holder) -> Notification {
    let held = span_ms(holder.held_ms);
    let owner = client(&holder.owner, &holder.metadata);
    let reason = why(holder.metadata.get("reason").map(String::as_str));
    Notification {
        kind: "held",
        lock: lock.to_owned(),
        text: format!("{} held for {held} by {owner}{reason}", name(lock)),
        link: link(&holder.metadata, Some(&holder.owner)),
        at_ms: None,
    }
}

/// Reports a wait that has exceeded `--waiting`.
pub(super) fn of_wait(lock: &str, waiter: &Waiter, holder: Option<&Holder>) -> Notification {
    let owner = part(&who(&waiter.owner, &waiter.metadata));
    let since = span_ms(waiter.waiting_ms);
    let held_by = |it: &Holder| {
        format!("; held by {} for {}", client(&it.owner, &it.metadata), span_ms(it.held_ms))
    };
    let held = holder.map_or_else(String::new, held_by);
    Notification {
        kind: "waiting",
        lock: lock.to_owned(),
        text: format!("{}: {owner} has waited for {since}{held}", name(lock)),
        link: holder.and_then(|holder| link(&holder.metadata, Some(&holder.owner))),
        at_ms: None,
    }
}

/// Summarizes the long waits and holds that did not fit into the message.
pub(super) fn of_others(count: usize, prefix: &str) -> Notification {
    let text = format!("and {count} more; see `oarlock list {}`", part(prefix));
    Notification { kind: "others", lock: prefix.to_owned(), text, ..Notification::default() }
}

/// The substitute for notifications that the webhook rejects as malformed.
pub(super) fn of_rejected(count: usize) -> Notification {
    let text =
        format!("the webhook rejected {count} notifications; see the log of `oarlock notify`");
    Notification { kind: "others", text, ..Notification::default() }
}

fn client(owner: &str, metadata: &Metadata) -> String {
    named(&who(owner, metadata), metadata)
}

/// Formats an owner. A job link is abbreviated if the notification carries the link separately.
fn named(owner: &str, metadata: &Metadata) -> String {
    let is_linked = link(metadata, Some(owner)).as_deref() == Some(owner);
    part(&if is_linked { short_name(owner, metadata) } else { owner.to_owned() })
}

fn name(lock: &str) -> String {
    if lock == "/" { "all locks".to_owned() } else { part(lock) }
}

fn why(reason: Option<&str>) -> String {
    reason.map_or_else(String::new, |reason| format!(": {}", part(reason)))
}

/// Escapes and truncates client-supplied text.
fn part(text: &str) -> String {
    let text = escape_line(text);
    match text.char_indices().nth(PART_MAX) {
        Some((end, _)) => format!("{}\u{2026}", &text[..end]),
        None => text,
    }
}

/// Returns the link to the job, from the metadata or from the owner, which in CI is the link by
/// default.
fn link(metadata: &Metadata, owner: Option<&str>) -> Option<String> {
    let given = ["job", "url"].iter().filter_map(|key| metadata.get(*key).map(String::as_str));
    given.chain(owner).find(|link| is_link(link)).map(str::to_owned)
}

fn is_link(text: &str) -> bool {
    let is_web = ["https://", "http://"].iter().any(|scheme| text.starts_with(scheme));
    let is_plain =
        |c: char| c.is_ascii_graphic() && !matches!(c, '<' | '>' | '|' | '"' | '`' | '\\');
    is_web && text.len() <= LINK_BYTES_MAX && text.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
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
        let details = Details { lasts_ms: Some(7_199_990), at_ms, ..Details::default() };
        with_details(on, &event(owner, reason), &details, &berlin())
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
        let at_ms = late.at_ms.expect("a time");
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
        let text = |on| with_details(on, &event("anna (ci)", ""), &details, &berlin()).text;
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
        let text = |kind: &str, how: &str, is_background| {
            let on = EventFilter::of(kind, Some(how), is_background)?;
            let how = Some(how.to_owned());
            let event = WatchEvent { kind: kind.to_owned(), how, ..event("anna", "") };
            Some(with_details(on, &event, &Details::default(), &berlin()).text)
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
        assert_eq!(link(&metadata("job", "https://ci/7"), Some("anna")), ci);
        assert_eq!(link(&metadata("url", "https://ci/7"), None), ci);
        assert_eq!(link(&Metadata::new(), Some("https://ci/7")), ci);
        let job = "https://github.com/acme/shop/actions/runs/17";
        let forced = notification(EventFilter::Forced, job, "");
        assert_eq!(forced.text, "prod/ force-released from acme/shop #17 after 2 h");
        assert_eq!(forced.link.as_deref(), Some(job));
        for wrong in ["javascript:alert(1)", "https://a|b", "https://a b", "https://a>", "build 7"]
        {
            assert_eq!(link(&metadata("job", wrong), None), None, "{wrong}");
        }
    }
}
