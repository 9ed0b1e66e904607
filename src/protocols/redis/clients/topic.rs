//! Channels and patterns, and the events that can produce a message for them. No other event wakes a
//! subscriber.
//!
//! The event buffer is updated while log entries are applied, where a client's glob must not run. A
//! pattern is therefore represented by its literal prefix, and the woken subscriber matches the rest.

use bytes::Bytes;
use oarlock_service::gateway::streams::recent_events::{Interest, InterestKind};

use crate::redis::glob::is_match;

/// Prefix of all Redis lock names. Subscribing requires a permission for at least part of it.
pub(crate) const KEYS: &str = "redis/";
const KEYSPACE: &[u8] = b"__keyspace@";
const KEYEVENT: &[u8] = b"__keyevent@";

/// The subject of a subscription: one channel, or all channels that match a pattern.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Channel(Bytes),
    Pattern(Bytes),
}

impl Topic {
    pub(super) fn matches_channel(&self, channel: &[u8]) -> bool {
        match self {
            Self::Channel(name) => name == channel,
            Self::Pattern(pattern) => is_match(pattern, channel),
        }
    }

    pub(super) fn text(&self) -> &Bytes {
        match self {
            Self::Channel(text) | Self::Pattern(text) => text,
        }
    }
}

/// Returns the interests of a topic. `visible` lists the prefixes of the locks that the subscriber
/// may see; if it is empty, the subscriber sees no lock.
pub(super) fn interests_of(topic: &Topic, visible: &[String]) -> Vec<Interest> {
    let text = topic.text().as_ref();
    let published_messages = match topic {
        Topic::Channel(_) => Interest::new(InterestKind::Channel, text),
        Topic::Pattern(_) => {
            // Every matching channel starts with the text before the first special character of the
            // glob.
            let literal = leading(text, |byte| !b"*?[\\".contains(byte));
            Interest::new(InterestKind::ChannelsUnder, literal)
        }
    };

    // A topic that can match keyspace notifications also needs the events of the locks behind them.
    let mut interests = Vec::new();
    if let Some(notified_prefix) = notified_locks(&published_messages.key) {
        for visible_prefix in visible {
            // Only locks under both prefixes count. If neither contains the other, there are none.
            let Some(prefix) = narrower(visible_prefix.as_bytes(), &notified_prefix) else {
                continue;
            };
            interests.extend(notified_events(text).iter().map(|kind| Interest::new(*kind, prefix)));
        }
    }

    interests.push(published_messages);
    interests
}

/// Returns the kinds of lock events whose keyspace notifications a channel or pattern can match.
fn notified_events(text: &[u8]) -> &'static [InterestKind] {
    // A key event channel ends in the name of its event. An unclosed `[` would change the meaning of
    // that suffix.
    let ends_in_event_name = text.starts_with(KEYEVENT) && !text.contains(&b'[');
    if ends_in_event_name && text.ends_with(b":expired") {
        &[InterestKind::ExpiriesUnder]
    } else if ends_in_event_name && text.ends_with(b":del") {
        &[InterestKind::ReleasesUnder]
    } else {
        &[InterestKind::ExpiriesUnder, InterestKind::ReleasesUnder]
    }
}

/// Returns a prefix of all locks whose keyspace notifications go to channels that start with
/// `literal`, or `None` if there are no such locks.
fn notified_locks(literal: &[u8]) -> Option<Vec<u8>> {
    // The channels are `__keyspace@DATABASE__:KEY` and `__keyevent@DATABASE__:EVENT`. The literal
    // may end anywhere within one of them, and each further part narrows the prefix.
    let kind = [KEYSPACE, KEYEVENT].into_iter().find(|kind| narrower(kind, literal).is_some())?;
    let rest = literal.strip_prefix(kind).unwrap_or_default();

    let database = leading(rest, u8::is_ascii_digit);
    let mut prefix = [KEYS.as_bytes(), database].concat();

    // Until its terminator, the number is incomplete: `1` may continue as `12`.
    if let Some(key) = rest[database.len()..].strip_prefix(b"__:") {
        prefix.push(b'/');
        if kind == KEYSPACE {
            // Other bytes may be escaped in the name of the lock.
            prefix.extend(leading(key, |byte| byte.is_ascii_graphic() && !b"%/.".contains(byte)));
        }
    }
    Some(prefix)
}

/// Returns the intersection of two prefixes.
fn narrower<'a>(one: &'a [u8], other: &'a [u8]) -> Option<&'a [u8]> {
    if one.starts_with(other) { Some(one) } else { other.starts_with(one).then_some(other) }
}

fn leading(text: &[u8], is_part: impl Fn(&u8) -> bool) -> &[u8] {
    &text[..text.iter().take_while(|byte| is_part(byte)).count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(topic: &Topic, visible: &str) -> String {
        let show = |interest: &Interest| {
            format!("{:?} {}", interest.kind, String::from_utf8_lossy(&interest.key))
        };
        interests_of(topic, &[visible.to_owned()]).iter().map(show).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn topic_is_woken_only_by_its_channels_and_visible_keys() {
        assert_eq!(shown(&Topic::Channel("a*".into()), KEYS), "Channel a*");
        for (pattern, visible, expected) in [
            ("jobs:*:done", KEYS, "ChannelsUnder jobs:"),
            ("*", "redis/1/", "ExpiriesUnder redis/1/, ReleasesUnder redis/1/, ChannelsUnder "),
            ("__keyevent@*__:expired", KEYS, "ExpiriesUnder redis/, ChannelsUnder __keyevent@"),
            (
                "__keyevent@2__:del",
                KEYS,
                "ReleasesUnder redis/2/, ChannelsUnder __keyevent@2__:del",
            ),
            ("__keyevent@2__:*", "redis/1/", "ChannelsUnder __keyevent@2__:"),
            (
                "__keyspace@0__:a:b c*",
                KEYS,
                "ExpiriesUnder redis/0/a:b, ReleasesUnder redis/0/a:b, \
                 ChannelsUnder __keyspace@0__:a:b c",
            ),
        ] {
            assert_eq!(shown(&Topic::Pattern(pattern.into()), visible), expected);
        }
    }
}
