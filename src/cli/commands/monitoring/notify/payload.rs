//! Webhook payloads for Slack, Teams, Mattermost, Discord and generic JSON receivers.
//!
//! Client-supplied text must never become a mention, a link or markup. Slack and Teams have
//! plain-text blocks for this. Mattermost and Discord parse Markdown, so each notification is
//! wrapped in a code span. Slack's fallback text uses code spans too, because Mattermost accepts
//! Slack payloads, ignores their blocks and renders that text.

use std::fmt::Write as _;
use std::time::Duration;

use clap::ValueEnum;
use serde_json::{Value, json};

use super::message::Notification;

/// Maximum size of a Teams card, as measured by [`escaped_size`]. Teams accepts a card and later
/// drops it if its internal copy, which has additional fields, exceeds 28 KB.
const TEAMS_SIZE_MAX: usize = 16_000;
/// Minimum time between two posts to Teams. A workflow may post 25 cards in 5 minutes. The webhook
/// responds with 202 before that limit applies, so further cards would be lost without an error.
const TEAMS_POST_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum length of a Mattermost post. Old servers split longer posts, even inside a code span.
const MATTERMOST_CHARS_MAX: usize = 4_000;
/// Maximum length of a Discord message. Longer ones are rejected.
const DISCORD_CHARS_MAX: usize = 2_000;
/// Maximum lengths of a notification and its link in Markdown. Together they fit into one message
/// of every supported service.
const CODE_CHARS_MAX: usize = 1_200;
const LINK_CHARS_MAX: usize = 700;
/// The age whose formatted text is longest: 23 h 30 min.
const LONGEST_TEXT_AGE_MS: u64 = 84_600_000;

/// The chat service or generic receiver for which `oarlock notify` formats its webhook messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum PayloadFormat {
    /// Slack incoming webhook
    Slack,
    /// Microsoft Teams workflow with a webhook trigger
    Teams,
    /// Mattermost incoming webhook
    Mattermost,
    /// Discord webhook
    Discord,
    /// Generic JSON: `text`, and `notices` with `type`, `lock`, `text` and `link`
    Json,
}

impl PayloadFormat {
    /// Returns the minimum time between two messages. It is zero for the services that report their
    /// rate limit with status 429.
    pub(super) fn post_interval(self) -> Duration {
        match self {
            Self::Teams => TEAMS_POST_INTERVAL,
            Self::Slack | Self::Mattermost | Self::Discord | Self::Json => Duration::ZERO,
        }
    }

    /// Returns the request body of one message.
    pub(super) fn body(self, notifications: &[Notification], now_ms: u64) -> Value {
        match self {
            Self::Slack => slack_body(notifications, now_ms),
            Self::Teams => teams_body(notifications, now_ms),
            Self::Mattermost => json!({ "text": markdown_text(notifications, now_ms) }),
            // The empty list allows no mentions, and the flag disables link previews.
            Self::Discord => json!({
                "content": markdown_text(notifications, now_ms),
                "allowed_mentions": { "parse": [] },
                "flags": 4,
            }),
            Self::Json => json_body(notifications, now_ms),
        }
    }

    /// Splits notifications into messages within the service's size limit.
    pub(super) fn messages(
        self,
        notifications: &[Notification],
        now_ms: u64,
    ) -> Vec<&[Notification]> {
        // Reserve space for the age that is appended to each notification if delivery is delayed.
        // The size is therefore measured at the age whose text is longest.
        let delivery_ms = now_ms.saturating_add(LONGEST_TEXT_AGE_MS);

        let mut messages = Vec::new();
        let mut remaining = notifications;
        while !remaining.is_empty() {
            // A single notification always fits. Add the next one while the message still does.
            let mut count = 1;
            while count < remaining.len() && self.fits(&remaining[..=count], delivery_ms) {
                count += 1;
            }
            let (message, rest) = remaining.split_at(count);
            messages.push(message);
            remaining = rest;
        }
        messages
    }

    fn fits(self, notifications: &[Notification], now_ms: u64) -> bool {
        match self {
            Self::Teams => {
                escaped_size(&teams_body(notifications, now_ms).to_string()) <= TEAMS_SIZE_MAX
            }
            // Mattermost also accepts Slack payloads, and renders their fallback text.
            Self::Slack => utf16_len(&slack_text(notifications, now_ms)) <= MATTERMOST_CHARS_MAX,
            Self::Mattermost => {
                utf16_len(&markdown_text(notifications, now_ms)) <= MATTERMOST_CHARS_MAX
            }
            Self::Discord => utf16_len(&markdown_text(notifications, now_ms)) <= DISCORD_CHARS_MAX,
            Self::Json => true,
        }
    }

    /// Formats the notifications as plain text lines.
    pub(super) fn text(notifications: &[Notification], now_ms: u64) -> String {
        let mut lines = Vec::new();
        for notification in notifications {
            let mut line = notification.line(now_ms);
            // The text already contains the link if the link is the owner.
            if let Some(url) = &notification.link
                && !notification.text.contains(url.as_str())
            {
                let _ = write!(line, " {url}");
            }
            lines.push(line);
        }
        lines.join("\n")
    }
}

fn json_body(notifications: &[Notification], now_ms: u64) -> Value {
    let mut notices = Vec::new();
    for notification in notifications {
        notices.push(json!({
            "type": notification.kind,
            "lock": notification.lock,
            "text": notification.line(now_ms),
            "link": notification.link,
        }));
    }
    json!({ "text": PayloadFormat::text(notifications, now_ms), "notices": notices })
}

/// Builds the JSON of one Slack message with all the notifications.
fn slack_body(notifications: &[Notification], now_ms: u64) -> Value {
    // All notifications share one section, in which line breaks separate them.
    let mut elements = Vec::new();
    for (index, notification) in notifications.iter().enumerate() {
        let separator = if index == 0 { "" } else { "\n" };
        let text = format!("{separator}{}", notification.line(now_ms));
        elements.push(json!({ "type": "text", "text": text }));
        if let Some(link) = &notification.link {
            elements.push(json!({ "type": "text", "text": " " }));
            elements.push(json!({ "type": "link", "url": link, "text": "job" }));
        }
    }

    // The block is plain text, so the markup in a client's text has no effect. `text` is only the
    // fallback for places that show no blocks. The flags turn off markup and link previews.
    json!({
        "text": slack_text(notifications, now_ms),
        "mrkdwn": false,
        "unfurl_links": false,
        "unfurl_media": false,
        "blocks": [{
            "type": "rich_text",
            "elements": [{ "type": "rich_text_section", "elements": elements }],
        }],
    })
}

/// Formats Slack's fallback text.
fn slack_text(notifications: &[Notification], now_ms: u64) -> String {
    let mut lines = Vec::new();
    for notification in notifications {
        let mut line = escape_for_slack(&code_span(notification, now_ms));
        if let Some(target) = link_target(notification) {
            let _ = write!(line, " <{}|job>", escape_for_slack(&target));
        }
        lines.push(line);
    }
    lines.join("\n")
}

/// Escapes the three characters that introduce Slack markup.
fn escape_for_slack(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn markdown_text(notifications: &[Notification], now_ms: u64) -> String {
    let mut lines = Vec::new();
    for notification in notifications {
        let mut line = code_span(notification, now_ms);
        if let Some(target) = link_target(notification) {
            let _ = write!(line, " [job]({target})");
        }
        lines.push(line);
    }
    lines.join("\n")
}

/// Formats a notification as a Markdown code span, in which mentions are not parsed.
fn code_span(notification: &Notification, now_ms: u64) -> String {
    let mut text = String::new();
    let mut length = 0;
    for character in notification.line(now_ms).chars() {
        length += character.len_utf16();
        if length > CODE_CHARS_MAX {
            text.push('\u{2026}');
            break;
        }
        // Only a backtick or a line break could end the span, and line breaks are already escaped.
        text.push(if character == '`' { '\'' } else { character });
    }
    format!("`{text}`")
}

/// Returns a notification's link as a Markdown link target, if it has one that fits.
fn link_target(notification: &Notification) -> Option<String> {
    // A parenthesis could end the target, and the rest of the link would be parsed as Markdown.
    let link = notification.link.as_ref()?;
    let target = link.replace('(', "%28").replace(')', "%29");

    // A truncated link would lead elsewhere, so a long one is omitted.
    if target.len() > LINK_CHARS_MAX {
        return None;
    }
    Some(target)
}

/// Returns the length in UTF-16 code units, which is an upper bound for every service's character
/// count.
fn utf16_len(text: &str) -> usize {
    text.encode_utf16().count()
}

/// Returns the size of `json` when it is embedded in a JSON string with all non-ASCII characters
/// escaped. This is an upper bound for how Teams measures it.
fn escaped_size(json: &str) -> usize {
    let mut size = 0;
    for character in json.chars() {
        size += match character {
            '"' | '\\' => 2,
            _ if character.is_ascii() => 1,
            // Each UTF-16 code unit becomes `\uXXXX`.
            _ => 6 * character.len_utf16(),
        };
    }
    size
}

/// Builds the JSON of one Microsoft Teams message: a card with one block for each notification.
fn teams_body(notifications: &[Notification], now_ms: u64) -> Value {
    // A `TextRun` is plain text, so client-supplied text needs no escaping in it.
    let mut blocks = Vec::new();
    for notification in notifications {
        let mut inlines = vec![json!({ "type": "TextRun", "text": notification.line(now_ms) })];
        if let Some(link) = &notification.link {
            let action = json!({ "type": "Action.OpenUrl", "url": link });
            inlines.push(json!({ "type": "TextRun", "text": " " }));
            inlines.push(json!({ "type": "TextRun", "text": "job", "selectAction": action }));
        }
        blocks.push(json!({ "type": "RichTextBlock", "inlines": inlines }));
    }

    json!({
        "type": "message",
        "attachments": [{
            "contentType": "application/vnd.microsoft.card.adaptive",
            "content": {
                "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
                "type": "AdaptiveCard",
                "version": "1.4",
                "msteams": { "width": "Full" },
                "body": blocks,
            },
        }],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_text_cannot_escape_code_span_or_link() {
        let text = "a: ` @channel `` **b** ~town https://evil".to_owned();
        let link = Some("https://ci/7)@all![x](https://evil/p.png".to_owned());
        let notifications = [Notification { text, link, ..Notification::default() }];
        let code = "`a: ' @channel '' **b** ~town https://evil`";
        let link = "https://ci/7%29@all![x]%28https://evil/p.png";
        assert_eq!(
            PayloadFormat::Mattermost.body(&notifications, 0),
            json!({ "text": format!("{code} [job]({link})") })
        );
        assert_eq!(
            PayloadFormat::Slack.body(&notifications, 0)["text"],
            format!("{code} <{link}|job>")
        );
        let discord = PayloadFormat::Discord.body(&notifications, 0);
        assert_eq!(discord["content"], format!("{code} [job]({link})"));
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
    }

    #[test]
    fn long_notifications_are_split_within_size_limits() {
        for (text, link_length) in [("\u{65e5}".repeat(297), 20), ("\u{1f600}".repeat(903), 1_990)]
        {
            let link = Some(format!("https://{}", "a".repeat(link_length)));
            let notification = |number: u64| Notification {
                text: format!("{number}{text}"),
                link: link.clone(),
                ..Notification::default()
            };
            let notifications: Vec<_> = (0..20).map(notification).collect();
            for form in [
                PayloadFormat::Teams,
                PayloadFormat::Slack,
                PayloadFormat::Mattermost,
                PayloadFormat::Discord,
            ] {
                let messages = form.messages(&notifications, 0);
                assert!(
                    messages.len() > 1 && messages.iter().all(|message| form.fits(message, 0)),
                    "{form:?}"
                );
                assert_eq!(messages.concat(), notifications);
            }
        }
        let short =
            vec![Notification { text: "prod/ thawed".to_owned(), ..Notification::default() }; 20];
        assert_eq!(PayloadFormat::Teams.messages(&short, 0).len(), 1);
    }

    #[test]
    fn client_text_never_becomes_markup() {
        let text = "a: <!channel> & *b* [c](https://d)".to_owned();
        let link = Some("https://ci/7?a=1&b=2".to_owned());
        let notification =
            Notification { kind: "frozen", text: text.clone(), link, ..Notification::default() };
        let notifications = [notification.clone(), notification];
        let slack = PayloadFormat::Slack.body(&notifications, 0);
        let shown = "`a: &lt;!channel&gt; &amp; *b* [c](https://d)` <https://ci/7?a=1&amp;b=2|job>";
        assert_eq!(slack["text"], format!("{shown}\n{shown}"));
        assert_eq!(slack["mrkdwn"], false);
        let parts = &slack["blocks"][0]["elements"][0]["elements"];
        assert_eq!(parts[0], json!({ "type": "text", "text": text }));
        assert_eq!(parts[2]["url"], "https://ci/7?a=1&b=2");
        assert_eq!(parts[3]["text"], format!("\n{text}"));
        let teams = PayloadFormat::Teams.body(&notifications, 0);
        let blocks = &teams["attachments"][0]["content"]["body"];
        assert_eq!(blocks[1]["inlines"][0], json!({ "type": "TextRun", "text": text }));
        assert_eq!(blocks[1]["inlines"][2]["selectAction"]["url"], "https://ci/7?a=1&b=2");
        let others = PayloadFormat::Json.body(&notifications, 0);
        assert_eq!(
            (&others["notices"][1]["type"], &others["notices"][1]["text"]),
            (&json!("frozen"), &json!(text))
        );
    }
}
