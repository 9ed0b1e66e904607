//! Replies to reads.

use oarlock_core::time::LeaseTime;

use super::write_reply::holder;
use super::overlay::Key;
use super::value::{encoding, string, type_of, wrong_type};
use crate::redis::reply::{Done, Reply};

/// What a read tells about its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Look {
    Value,
    Values,
    Length,
    /// From the first to the last byte; negative numbers count from the end.
    Range(i64, i64),
    /// The number of keys that exist.
    Exist,
    Type,
    /// How Redis would keep the value.
    Encoding,
    Seconds,
    Milliseconds,
    /// The fencing token.
    Token,
}

impl Look {
    /// Whether the reply depends on the time.
    pub(crate) fn needs_clock(self) -> bool {
        matches!(self, Self::Seconds | Self::Milliseconds)
    }

    pub(crate) fn reply(self, keys: &[Key<'_>], now: LeaseTime) -> Done {
        let Some(key) = keys.first() else { return Ok(Reply::Nil) };
        Ok(match self {
            Self::Value => get(key)?,
            Self::Values => {
                let value = |key| match get(key) {
                    Err(refused) if refused == wrong_type() => Ok(Reply::Nil),
                    value => value,
                };
                Reply::Array(keys.iter().map(value).collect::<Result<_, _>>()?)
            }
            Self::Exist => Reply::count(keys.iter().filter(|key| **key != Key::Free).count()),
            Self::Length => Reply::count(text_of(key)?.map_or(0, |text| text.len())),
            Self::Range(first, last) => {
                Reply::bulk(range(&text_of(key)?.unwrap_or_default(), first, last))
            }
            Self::Type => Reply::Status(match key {
                Key::Free => "none".into(),
                Key::Held { payload, .. } => type_of(payload).into(),
                Key::Other(_) => "string".into(),
            }),
            Self::Encoding => match key {
                Key::Free => Reply::Nil,
                Key::Held { payload, .. } => Reply::bulk(encoding(payload).as_bytes()),
                Key::Other(_) => Reply::bulk(b"raw"),
            },
            Self::Seconds | Self::Milliseconds => Reply::Integer(match left(key, now) {
                Left::Ms(ms) if self == Self::Seconds => ms.saturating_add(500) / 1_000,
                Left::Ms(ms) => ms,
                Left::Never => -1,
                Left::NoKey => -2,
            }),
            Self::Token => match key {
                Key::Free => Reply::Nil,
                Key::Held { token, .. } => token.map_or(Reply::Nil, |token| number(token.0)),
                Key::Other(contention) => {
                    contention.holders.first().map_or(Reply::Nil, |holder| number(holder.token.0))
                }
            },
        })
    }
}

fn number(number: u64) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

pub(crate) fn get(key: &Key<'_>) -> Done {
    Ok(text_of(key)?.map_or(Reply::Nil, |text| Reply::Bulk(text.into())))
}

/// The value of a key. A lock that is held through another protocol says by which owner.
fn text_of(key: &Key<'_>) -> Result<Option<Vec<u8>>, Reply> {
    Ok(match key {
        Key::Free => None,
        Key::Held { payload, .. } => Some(string(payload)?.to_vec()),
        Key::Other(contention) => Some(format!("oarlock: {}", holder(contention)).into_bytes()),
    })
}

pub(crate) enum Left {
    Ms(i64),
    Never,
    NoKey,
}

/// The time to live of a lock that another protocol holds without an end: when to look again.
const LOOK_AGAIN_MS: u64 = 1_000;

/// How long a key will exist.
pub(crate) fn left(key: &Key<'_>, now: LeaseTime) -> Left {
    let ms = |ms: u64| Left::Ms(i64::try_from(ms).unwrap_or(i64::MAX));
    match key {
        Key::Free => Left::NoKey,
        Key::Held { remaining_ms, .. } => remaining_ms.map_or(Left::Never, ms),
        Key::Other(contention) => {
            let ends = contention.holders.iter().map(|holder| holder.deadline);
            let end = ends.chain(contention.closed_until.map(Some)).max().flatten();
            // No message says when such a lock is free.
            end.map_or(ms(LOOK_AGAIN_MS), |end| ms(end.ms_since(now)))
        }
    }
}

fn range(text: &[u8], first: i64, last: i64) -> &[u8] {
    if first < 0 && last < first {
        return &[];
    }
    let length = i64::try_from(text.len()).unwrap_or(i64::MAX);
    let from_start = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let end = from_start(last).saturating_add(1).min(length);
    let bounds = usize::try_from(from_start(first)).ok().zip(usize::try_from(end).ok());
    bounds.and_then(|(first, end)| text.get(first..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_count_from_both_ends() {
        for (first, last, expected) in [
            (0, 2, "abc"),
            (0, -1, "abcde"),
            (-2, -1, "de"),
            (1, 99, "bcde"),
            (3, 1, ""),
            (9, 12, ""),
            (-99, 1, "ab"),
            (-98, -99, ""),
            (i64::MIN, i64::MAX, "abcde"),
        ] {
            assert_eq!(range(b"abcde", first, last), expected.as_bytes(), "{first} to {last}");
        }
    }
}
