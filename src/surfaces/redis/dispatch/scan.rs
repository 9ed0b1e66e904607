//! Commands over all keys of a database: KEYS, SCAN, DBSIZE, FLUSHDB and FLUSHALL.

use bytes::Bytes;
use oarlock_core::command::Transact;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::KeyView;
use oarlock_service::ask;
use oarlock_service::auth::right::{Scope, Verb};
use oarlock_service::replicator::Replicator;

use crate::net::names;
use crate::redis::arguments::{integer, is, syntax, wrong_count};
use crate::redis::error;
use crate::redis::glob::is_match;
use crate::redis::keys::steps::delete;
use crate::redis::keys::value::type_of;
use crate::redis::plans::commands::{DATABASES, prefix};
use crate::redis::reply::{Done, Reply};
use crate::redis::session::Session;

const PAGE_KEYS: u32 = 1_000;
/// Keys of one answer to SCAN and KEYS. A scan goes on behind them; KEYS fails, and names SCAN.
const KEYS_MAX: usize = 10_000;
const LISTED_MAX: usize = 100_000;
const CALL_KEYS: usize = 512;

/// The reply to such a command; `None` if this is another one.
pub(crate) async fn answer<R: Replicator>(session: &Session<R>, request: &[Bytes]) -> Option<Done> {
    let (name, arguments) = request.split_first()?;
    Some(match (name.to_ascii_uppercase().as_slice(), arguments) {
        (b"KEYS", [pattern]) => keys(session, pattern).await,
        (b"SCAN", [cursor, options @ ..]) => scan(session, cursor, options).await,
        (b"DBSIZE", []) => size(session).await,
        (b"KEYS" | b"SCAN" | b"DBSIZE", _) => Err(wrong_count(name)),
        (b"FLUSHDB", way) if is_way_to_flush(way) => {
            flush(session, prefix(session.facts.database)).await
        }
        (b"FLUSHALL", way) if is_way_to_flush(way) => flush_all(session).await,
        (b"FLUSHDB" | b"FLUSHALL", _) => Err(syntax()),
        _ => return None,
    })
}

/// Some locks in the order of their names.
struct Page {
    names: Vec<LockName>,
    /// How many were looked at.
    seen: usize,
    /// Where to go on.
    next: Option<LockName>,
}

/// The next locks with this prefix. With a type, only those that are such keys.
async fn page<R: Replicator>(
    session: &Session<R>,
    prefix: &str,
    after: Option<&LockName>,
    kind: Option<&Bytes>,
) -> Result<Page, Reply> {
    let prefix = prefix.to_owned();
    let after = after.map(|name| name.as_str().to_owned());
    let service = &session.shared.service;
    let Some(kind) = kind else {
        let page = service.ask(&session.request, ask::locks(prefix, after, PAGE_KEYS)).await?.body;
        let names: Vec<LockName> = page.locks.into_iter().map(|lock| lock.name).collect();
        return Ok(Page { seen: names.len(), names, next: page.next });
    };
    let page = service.ask(&session.request, ask::key_page(prefix, after, PAGE_KEYS)).await?.body;
    let is_wanted = |view: &KeyView| match view {
        KeyView::Free => false,
        KeyView::Held { payload, .. } => is(kind, type_of(payload)),
        KeyView::Other(_) => is(kind, "string"),
    };
    let seen = page.keys.len();
    let wanted = page.keys.into_iter().filter(|(_, view)| is_wanted(view));
    Ok(Page { names: wanted.map(|(name, _)| name).collect(), seen, next: page.next })
}

/// The key of a lock of this database, if it is one that matches.
fn key_of(name: &LockName, prefix: &str, pattern: &[u8]) -> Option<Reply> {
    let key = names::to_key(name.as_str().strip_prefix(prefix)?);
    is_match(pattern, &key).then(|| Reply::Bulk(key.into()))
}

async fn keys<R: Replicator>(session: &Session<R>, pattern: &[u8]) -> Done {
    let prefix = prefix(session.facts.database);
    let mut found = Vec::new();
    let mut after = None;
    let narrow = [prefix, literal(pattern)].concat();
    loop {
        let page = page(session, &narrow, after.as_ref(), None).await?;
        found.extend(page.names.iter().filter_map(|name| key_of(name, prefix, pattern)));
        if found.len() > LISTED_MAX {
            return Err(Reply::Error(format!("ERR more than {LISTED_MAX} keys match; use SCAN")));
        }
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(Reply::Array(found)),
        }
    }
}

async fn scan<R: Replicator>(session: &Session<R>, cursor: &[u8], options: &[Bytes]) -> Done {
    let invalid = || Reply::error("ERR invalid cursor");
    let cursor: u64 =
        std::str::from_utf8(cursor).ok().and_then(|text| text.parse().ok()).ok_or_else(invalid)?;
    let mut pattern = &b"*"[..];
    let mut kind = None;
    for option in options.chunks(2) {
        match option {
            [word, value] if is(word, "MATCH") => pattern = value,
            // Each answer has as many keys as fit, whatever the client would like.
            [word, value] if is(word, "COUNT") => {
                integer(value).and_then(|it| if it > 0 { Ok(it) } else { Err(syntax()) })?;
            }
            [word, value] if is(word, "TYPE") => kind = Some(value),
            _ => return Err(syntax()),
        }
    }
    let cursors = &session.shared.cursors;
    let mut after = match cursor {
        0 => None,
        cursor => Some(cursors.get(&cursor).ok_or_else(|| {
            Reply::error(
                "ERR invalid cursor: another node gave it, or it is too old; begin again at 0",
            )
        })?),
    };
    let prefix = prefix(session.facts.database);
    let mut found = Vec::new();
    let mut seen = 0;
    let next = loop {
        let page = page(session, prefix, after.as_ref(), kind).await?;
        seen += page.seen;
        found.extend(page.names.iter().filter_map(|name| key_of(name, prefix, pattern)));
        match page.next {
            Some(next) if seen >= KEYS_MAX => break Some(next),
            Some(next) => after = Some(next),
            None => break None,
        }
    };
    let cursor = next.map_or(0, |name| {
        let cursor = session.shared.next_cursor();
        cursors.insert(cursor, name);
        cursor
    });
    Ok(Reply::Array(vec![Reply::bulk(cursor.to_string().as_bytes()), Reply::Array(found)]))
}

async fn size<R: Replicator>(session: &Session<R>) -> Done {
    let prefix = prefix(session.facts.database);
    let mut count = 0;
    let mut after = None;
    loop {
        let page = page(session, prefix, after.as_ref(), None).await?;
        count += page.seen;
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(Reply::count(count)),
        }
    }
}

/// Whether these words may stand behind a command that deletes all keys or scripts.
pub(crate) fn is_way_to_flush(words: &[Bytes]) -> bool {
    words.len() < 2 && words.iter().all(|way| is(way, "SYNC") || is(way, "ASYNC"))
}

async fn flush_all<R: Replicator>(session: &Session<R>) -> Done {
    for database in 0..DATABASES {
        flush(session, prefix(database)).await?;
    }
    Ok(Reply::ok())
}

/// Deletes all keys with this prefix. Locks that are held through another protocol stay.
pub(crate) async fn flush<R: Replicator>(session: &Session<R>, prefix: &str) -> Done {
    let service = &session.shared.service;
    service.permit(&session.request.caller, Verb::Force, Scope::Prefix(prefix))?;
    let mut after = None;
    loop {
        let page = page(session, prefix, after.as_ref(), None).await?;
        for names in page.names.chunks(CALL_KEYS) {
            let delete =
                |name: &LockName| Transact { steps: delete([name.clone()]), messages: Vec::new() };
            let deletes = names.iter().map(delete).collect();
            for result in service.propose_all(&session.request, deletes).await {
                match result? {
                    Outcome::Rejected(Rejection::Unexpected { .. }) | Outcome::Transacted(_) => {}
                    other => return Err(error::refused(&other)),
                }
            }
        }
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(Reply::ok()),
        }
    }
}

/// The beginning of a pattern that every match has, also in the name of its lock. A slash belongs to it
/// between two segments that are not empty: names have another text for an empty one.
fn literal(pattern: &[u8]) -> &str {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b":-_".contains(byte);
    let mut length = 0;
    while let Some(byte) = pattern.get(length) {
        let is_after_segment = length > 0 && pattern.get(length - 1) != Some(&b'/');
        if !(is_plain(byte) || *byte == b'/' && is_after_segment) {
            break;
        }
        length += 1;
    }
    pattern.get(..length).and_then(|text| std::str::from_utf8(text).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_common_beginning_of_matches_is_the_same_in_names() {
        assert_eq!(literal(b"gitops:lock:*"), "gitops:lock:");
        assert_eq!(literal(b"lock.a.*"), "lock");
        assert_eq!(literal(b"app/*"), "app/");
        assert_eq!(literal(b"app/jobs/n?"), "app/jobs/n");
        assert_eq!(literal(b"app//x*"), "app/", "the name of an empty segment has another text");
        assert_eq!(literal(b"/app*"), "");
        assert_eq!(literal(b"*"), "");
    }
}
