//! What webhooks read: Slack's, those of Teams workflows, and others that take JSON.
//!
//! Both chats get the notices in the blocks that know no markup, so that no text of a client becomes a mention, a link or
//! bold. Slack also wants one text for notifications, in which three characters begin all markup.

use clap::ValueEnum;
use serde_json::{Value, json};

use super::notice::Notice;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Form {
    /// An incoming webhook of Slack
    Slack,
    /// A workflow of Teams that posts what a webhook receives
    Teams,
    /// Other programs: `text`, and `notices` with `type`, `lock`, `text` and `link`
    Json,
}

impl Form {
    pub(super) fn body(self, notices: &[Notice], now_ms: u64) -> Value {
        match self {
            Self::Slack => slack(notices, now_ms),
            Self::Teams => teams(notices, now_ms),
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
    let text =
        Form::text(notices, now_ms).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    json!({
        "text": text,
        "mrkdwn": false,
        "unfurl_links": false,
        "unfurl_media": false,
        "blocks": [{
            "type": "rich_text",
            "elements": [{ "type": "rich_text_section", "elements": parts }],
        }],
    })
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
    fn no_text_of_a_client_becomes_markup() {
        let text = "a: <!channel> & *b* [c](https://d)".to_owned();
        let link = Some("https://ci/7?a=1&b=2".to_owned());
        let notice = Notice { kind: "frozen", text: text.clone(), link, ..Notice::default() };
        let notices = [notice.clone(), notice];
        let slack = Form::Slack.body(&notices, 0);
        let shown = "a: &lt;!channel&gt; &amp; *b* [c](https://d) https://ci/7?a=1&amp;b=2";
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
