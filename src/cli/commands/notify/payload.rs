//! What webhooks read: those of Slack, Teams, Mattermost and Discord, and others that take JSON.
//!
//! No text of a client becomes a mention, a link or markup. Slack and Teams have blocks without markup. Mattermost and
//! Discord read Markdown, and get each notice as a code span. Slack's text for notifications has code spans, too, because
//! Mattermost accepts that form, ignores its blocks and shows that text.

use clap::ValueEnum;
use serde_json::{Value, json};

use super::message::Notice;

/// Size of a card as [`escaped_size`] counts. Teams accepts a card first, and drops it later if its own copy, which has
/// further fields, exceeds 28 KB.
const TEAMS_SIZE_MAX: usize = 16_000;
/// Characters of one post. Old servers of Mattermost split a longer one, also within a code span.
const MATTERMOST_CHARS_MAX: usize = 4_000;
/// Discord refuses a longer message.
const DISCORD_CHARS_MAX: usize = 2_000;
/// Characters of a notice and of its link in Markdown. Together they fit into one message of each chat.
const CODE_CHARS_MAX: usize = 1_200;
const LINK_CHARS_MAX: usize = 700;
/// The age with the longest text, 23 h 30 min.
const LATE_MS: u64 = 84_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Form {
    /// An incoming webhook of Slack
    Slack,
    /// A workflow of Teams that posts what a webhook receives
    Teams,
    /// An incoming webhook of Mattermost
    Mattermost,
    /// A webhook of Discord
    Discord,
    /// Other programs: `text`, and `notices` with `type`, `lock`, `text` and `link`
    Json,
}

impl Form {
    pub(super) fn body(self, notices: &[Notice], now_ms: u64) -> Value {
        match self {
            Self::Slack => slack(notices, now_ms),
            Self::Teams => teams(notices, now_ms),
            Self::Mattermost => json!({ "text": markdown(notices, now_ms) }),
            // The flag turns previews of links off.
            Self::Discord => {
                json!({ "content": markdown(notices, now_ms), "allowed_mentions": { "parse": [] }, "flags": 4 })
            }
            Self::Json => {
                let one = |notice: &Notice| {
                    json!({ "type": notice.kind, "lock": notice.lock, "text": notice.line(now_ms),
                        "link": notice.link })
                };
                let all: Vec<Value> = notices.iter().map(one).collect();
                json!({ "text": Self::text(notices, now_ms), "notices": all })
            }
        }
    }

    /// Splits notices into messages that the chat posts. One notice alone always fits.
    pub(super) fn messages(self, mut notices: &[Notice], now_ms: u64) -> Vec<&[Notice]> {
        // A message may be accepted much later, and then each notice states its age.
        let later_ms = now_ms.saturating_add(LATE_MS);
        let mut messages = Vec::new();
        while !notices.is_empty() {
            let fitting =
                (2..=notices.len()).take_while(|count| self.fits(&notices[..*count], later_ms));
            let (message, rest) = notices.split_at(fitting.last().unwrap_or(1));
            messages.push(message);
            notices = rest;
        }
        messages
    }

    fn fits(self, notices: &[Notice], now_ms: u64) -> bool {
        match self {
            Self::Teams => escaped_size(&teams(notices, now_ms).to_string()) <= TEAMS_SIZE_MAX,
            Self::Slack => length(&slack_text(notices, now_ms)) <= MATTERMOST_CHARS_MAX,
            Self::Mattermost => length(&markdown(notices, now_ms)) <= MATTERMOST_CHARS_MAX,
            Self::Discord => length(&markdown(notices, now_ms)) <= DISCORD_CHARS_MAX,
            Self::Json => true,
        }
    }

    /// The notices as plain lines.
    pub(super) fn text(notices: &[Notice], now_ms: u64) -> String {
        let line = |notice: &Notice| match &notice.link {
            // An owner may be the link already.
            Some(link) if !notice.text.contains(link.as_str()) => {
                format!("{} {link}", notice.line(now_ms))
            }
            Some(_) | None => notice.line(now_ms),
        };
        notices.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

fn slack(notices: &[Notice], now_ms: u64) -> Value {
    let mut parts = Vec::new();
    for (at, notice) in notices.iter().enumerate() {
        let begin = if at == 0 { "" } else { "\n" };
        parts.push(json!({ "type": "text", "text": format!("{begin}{}", notice.line(now_ms)) }));
        if let Some(link) = &notice.link {
            parts.push(json!({ "type": "text", "text": " " }));
            parts.push(json!({ "type": "link", "url": link, "text": "job" }));
        }
    }
    json!({
        "text": slack_text(notices, now_ms),
        "mrkdwn": false,
        "unfurl_links": false,
        "unfurl_media": false,
        "blocks": [{
            "type": "rich_text",
            "elements": [{ "type": "rich_text_section", "elements": parts }],
        }],
    })
}

/// The text for notifications, in which three characters begin all markup of Slack.
fn slack_text(notices: &[Notice], now_ms: u64) -> String {
    let escaped = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let line = |notice: &Notice| {
        let job = target(notice).map(|link| format!(" <{}|job>", escaped(&link)));
        escaped(&code_span(notice, now_ms)) + &job.unwrap_or_default()
    };
    notices.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn markdown(notices: &[Notice], now_ms: u64) -> String {
    let line = |notice: &Notice| {
        let job = target(notice).map(|link| format!(" [job]({link})"));
        code_span(notice, now_ms) + &job.unwrap_or_default()
    };
    notices.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// A notice as a code span of Markdown, in which no chat looks for mentions. Only a backtick or a new line would end it.
fn code_span(notice: &Notice, now_ms: u64) -> String {
    let mut text = String::new();
    let mut room = CODE_CHARS_MAX;
    for character in notice.line(now_ms).chars() {
        let Some(rest) = room.checked_sub(character.len_utf16()) else {
            return format!("`{text}\u{2026}`");
        };
        room = rest;
        text.push(if character == '`' { '\'' } else { character });
    }
    format!("`{text}`")
}

/// The link of a notice as the target of a link in Markdown, which a parenthesis would end.
fn target(notice: &Notice) -> Option<String> {
    let link = notice.link.as_ref()?.replace('(', "%28").replace(')', "%29");
    (link.len() <= LINK_CHARS_MAX).then_some(link)
}

/// The length of a text in UTF-16, which no chat exceeds in its count of characters.
fn length(text: &str) -> usize {
    text.encode_utf16().count()
}

/// The size of JSON that is stored as a string within JSON, with all but ASCII escaped: the most that Teams can count.
fn escaped_size(json: &str) -> usize {
    let size = |character: char| match character {
        '"' | '\\' => 2,
        _ if character.is_ascii() => 1,
        _ => 6 * character.len_utf16(),
    };
    json.chars().map(size).sum()
}

fn teams(notices: &[Notice], now_ms: u64) -> Value {
    let one = |notice: &Notice| {
        let mut parts = vec![json!({ "type": "TextRun", "text": notice.line(now_ms) })];
        if let Some(link) = &notice.link {
            parts.push(json!({ "type": "TextRun", "text": " " }));
            let open = json!({ "type": "Action.OpenUrl", "url": link });
            parts.push(json!({ "type": "TextRun", "text": "job", "selectAction": open }));
        }
        json!({ "type": "RichTextBlock", "inlines": parts })
    };
    let blocks: Vec<Value> = notices.iter().map(one).collect();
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
    fn no_text_of_a_client_leaves_its_code_span_or_its_link() {
        let text = "a: ` @channel `` **b** ~town https://evil".to_owned();
        let link = Some("https://ci/7)@all![x](https://evil/p.png".to_owned());
        let notices = [Notice { text, link, ..Notice::default() }];
        let code = "`a: ' @channel '' **b** ~town https://evil`";
        let link = "https://ci/7%29@all![x]%28https://evil/p.png";
        assert_eq!(
            Form::Mattermost.body(&notices, 0),
            json!({ "text": format!("{code} [job]({link})") })
        );
        assert_eq!(Form::Slack.body(&notices, 0)["text"], format!("{code} <{link}|job>"));
        let discord = Form::Discord.body(&notices, 0);
        assert_eq!(discord["content"], format!("{code} [job]({link})"));
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
    }

    #[test]
    fn long_notices_are_split_into_messages_that_each_chat_posts() {
        for (text, link_length) in [("\u{65e5}".repeat(297), 20), ("\u{1f600}".repeat(903), 1_990)]
        {
            let link = Some(format!("https://{}", "a".repeat(link_length)));
            let notice = |number: u64| Notice {
                text: format!("{number}{text}"),
                link: link.clone(),
                ..Notice::default()
            };
            let notices: Vec<_> = (0..20).map(notice).collect();
            for form in [Form::Teams, Form::Slack, Form::Mattermost, Form::Discord] {
                let messages = form.messages(&notices, 0);
                assert!(
                    messages.len() > 1 && messages.iter().all(|it| form.fits(it, 0)),
                    "{form:?}"
                );
                assert_eq!(messages.concat(), notices);
            }
        }
        let short = vec![Notice { text: "prod/ thawed".to_owned(), ..Notice::default() }; 20];
        assert_eq!(Form::Teams.messages(&short, 0).len(), 1);
    }

    #[test]
    fn no_text_of_a_client_becomes_markup() {
        let text = "a: <!channel> & *b* [c](https://d)".to_owned();
        let link = Some("https://ci/7?a=1&b=2".to_owned());
        let notice = Notice { kind: "frozen", text: text.clone(), link, ..Notice::default() };
        let notices = [notice.clone(), notice];
        let slack = Form::Slack.body(&notices, 0);
        let shown = "`a: &lt;!channel&gt; &amp; *b* [c](https://d)` <https://ci/7?a=1&amp;b=2|job>";
        assert_eq!(slack["text"], format!("{shown}\n{shown}"));
        assert_eq!(slack["mrkdwn"], false);
        let parts = &slack["blocks"][0]["elements"][0]["elements"];
        assert_eq!(parts[0], json!({ "type": "text", "text": text }));
        assert_eq!(parts[2]["url"], "https://ci/7?a=1&b=2");
        assert_eq!(parts[3]["text"], format!("\n{text}"));
        let teams = Form::Teams.body(&notices, 0);
        let blocks = &teams["attachments"][0]["content"]["body"];
        assert_eq!(blocks[1]["inlines"][0], json!({ "type": "TextRun", "text": text }));
        assert_eq!(blocks[1]["inlines"][2]["selectAction"]["url"], "https://ci/7?a=1&b=2");
        let others = Form::Json.body(&notices, 0);
        assert_eq!(
            (&others["notices"][1]["type"], &others["notices"][1]["text"]),
            (&json!("frozen"), &json!(text))
        );
    }
}
