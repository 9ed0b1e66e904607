//! Commands that cover a whole database: KEYS, SCAN, DBSIZE, FLUSHDB and FLUSHALL.

use std::ops::ControlFlow;

use bytes::Bytes;
use oarlock_core::command::Txn;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::query::{KeyView, LockView};
use oarlock_service::identity::auth::permission::{Action, Scope};
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::typed::{self, TypedQuery};

use crate::net::names;
use crate::redis::arguments::{integer, is, syntax, wrong_arity};
use crate::redis::databases::{DATABASES, prefix};
use crate::redis::error;
use crate::redis::glob::is_match;
use crate::redis::keys::txn_ops::delete;
use crate::redis::keys::value::type_of;
use crate::redis::reply::{CommandResult, Reply};
use crate::redis::session::Session;

pub(crate) const PAGE_KEYS: u32 = 1_000;
/// Maximum length of a pattern, which is that of a key.
const PATTERN_BYTES_MAX: usize = 4 * 1024;
/// Keys per step of the work pool. The worst pattern takes a millisecond per key.
const MATCHED_KEYS_PER_STEP: usize = 8;
/// Number of keys that one SCAN examines before it returns a cursor.
const SCAN_KEYS_MAX: usize = 10_000;
/// Maximum number of results of KEYS. Beyond it, the command fails and suggests SCAN.
const KEYS_RESULTS_MAX: usize = 100_000;
/// Number of keys that a flush deletes per request to the leader.
const FLUSH_BATCH_KEYS: usize = 512;

/// Handles one of these commands. Returns `None` for other commands.
pub(crate) async fn handle(session: &Session, request: &[Bytes]) -> Option<CommandResult> {
    let (name, arguments) = request.split_first()?;
    Some(match (name.to_ascii_uppercase().as_slice(), arguments) {
        (b"KEYS", [pattern]) => keys(session, pattern).await,
        (b"SCAN", [cursor, options @ ..]) => scan(session, cursor, options).await,
        (b"DBSIZE", []) => size(session).await,
        (b"KEYS" | b"SCAN" | b"DBSIZE", _) => Err(wrong_arity(name)),
        (b"FLUSHDB", options) if are_flush_options(options) => {
            flush(session, prefix(session.info.database)).await
        }
        (b"FLUSHALL", options) if are_flush_options(options) => flush_all(session).await,
        (b"FLUSHDB" | b"FLUSHALL", _) => Err(syntax()),
        _ => return None,
    })
}

/// One sorted page of lock names, fetched for Redis commands that iterate over keys, such as KEYS
/// and SCAN.
struct Page {
    names: Vec<LockName>,
    /// Number of locks examined, including those that are free or of another type.
    examined: usize,
    /// The name after which the next page starts, or `None` on the last page.
    next: Option<LockName>,
}

/// Reads the next page of locks under sorted `prefixes` that do not overlap.
async fn page_under_any(
    session: &Session,
    prefixes: &[String],
    after: Option<&LockName>,
    type_filter: Option<&Bytes>,
) -> Result<Page, Reply> {
    let mut merged = Page { names: Vec::new(), examined: 0, next: None };
    // A listing is empty if `after` follows its prefix, and ignores an `after` that precedes it.
    for prefix in prefixes {
        let part = page(session, prefix, after, type_filter).await?;
        merged.names.extend(part.names);
        merged.examined += part.examined;
        merged.next = part.next;
        if merged.next.is_some() {
            break;
        }
    }
    Ok(merged)
}

/// Reads the next page of locks under `prefix`, optionally only those of one Redis type. `examined`
/// includes the locks that the filter removed, so that SCAN can bound its work.
async fn page(
    session: &Session,
    prefix: &str,
    after: Option<&LockName>,
    type_filter: Option<&Bytes>,
) -> Result<Page, Reply> {
    let prefix = prefix.to_owned();
    let after = after.map(|name| name.as_str().to_owned());

    // Only the type filter needs the payloads.
    let Some(type_filter) = type_filter else {
        let page = read_page(session, typed::locks(prefix, after, PAGE_KEYS)).await?;
        let examined = page.locks.len();
        let names = page.locks.into_iter().filter(is_key).map(|lock| lock.name).collect();
        return Ok(Page { names, examined, next: page.next });
    };

    let page = read_page(session, typed::key_page(prefix, after, PAGE_KEYS)).await?;
    let examined = page.keys.len();
    let mut names = Vec::new();
    for (name, view) in page.keys {
        let type_name = match &view {
            KeyView::Free => continue,
            KeyView::Held { payload, .. } => type_of(payload),
            // A lock that is held through another protocol appears as a string.
            KeyView::Other(_) => "string",
        };
        if is(type_filter, type_name) {
            names.push(name);
        }
    }
    Ok(Page { names, examined, next: page.next })
}

/// Whether a listed lock is a key. A free lock is listed if it stores something, such as a value.
fn is_key(lock: &LockView) -> bool {
    lock.holder_count > 0 || lock.queue_length > 0 || lock.closed_until.is_some()
}

/// Reads one page from the leader. An identity reads one page at a time, because the leader serves
/// it on a runtime thread.
pub(crate) async fn read_page<T>(
    session: &Session,
    query: TypedQuery<T>,
) -> Result<T, ServiceError> {
    let service = &session.shared.service;
    let request = &session.request;
    let work = service.work.start_over_quota(&request.caller, None);
    let _search_guard = work.search_turn(request.deadline()).await?;
    Ok(service.send(request, query).await?.body)
}

/// Rejects a search whose pattern is too long, or whose caller has used up its CPU quota.
fn check_search(session: &Session, pattern: &[u8]) -> Result<(), Reply> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Reply::Error(format!(
            "ERR a pattern must be at most {PATTERN_BYTES_MAX} bytes long"
        )));
    }
    Ok(session.request.caller.check_cpu()?)
}

/// Returns the items whose key matches `pattern`. The matching runs on the work pool.
pub(crate) async fn matching<T: Send + 'static>(
    session: &Session,
    items: Vec<T>,
    pattern: &Bytes,
    name_of: fn(&T) -> &LockName,
) -> Result<Vec<T>, ServiceError> {
    // There is nothing to compare, so the change of threads is not needed.
    if items.is_empty() || pattern.as_ref() == b"*" {
        return Ok(items);
    }

    // The work is divided, so that the jobs of other identities can run in between.
    let prefix = prefix(session.info.database);
    let pattern = pattern.clone();
    let mut unexamined = items.into_iter();
    let mut matches = Vec::new();
    let step = move || {
        for item in unexamined.by_ref().take(MATCHED_KEYS_PER_STEP) {
            if is_key_match(name_of(&item), prefix, &pattern) {
                matches.push(item);
            }
        }
        match unexamined.len() {
            0 => ControlFlow::Break(std::mem::take(&mut matches)),
            _ => ControlFlow::Continue(()),
        }
    };

    // This is one page of a search. The CPU quota is checked once for the whole search, so the work
    // is charged here, but never rejected.
    let pool = &session.shared.service.work;
    pool.start_over_quota(&session.request.caller, Some(session.id)).run_in_steps(step).await
}

async fn matching_keys(
    session: &Session,
    names: Vec<LockName>,
    pattern: &Bytes,
) -> Result<Vec<Reply>, ServiceError> {
    // The items to filter are the lock names themselves.
    let name_of: fn(&LockName) -> &LockName = |name| name;
    let names = matching(session, names, pattern, name_of).await?;
    Ok(names.iter().filter_map(|name| key_of(name, prefix(session.info.database))).collect())
}

/// Whether a lock is a key of the database with this prefix, and matches `pattern`.
fn is_key_match(name: &LockName, prefix: &str, pattern: &[u8]) -> bool {
    name.as_str().strip_prefix(prefix).is_some_and(|rest| is_match(pattern, &names::to_key(rest)))
}

/// Converts a lock name back to its key.
pub(crate) fn key_of(name: &LockName, prefix: &str) -> Option<Reply> {
    Some(Reply::Bulk(names::to_key(name.as_str().strip_prefix(prefix)?).into()))
}

/// Returns sorted prefixes that cover the lock names of all keys that match `pattern`.
pub(crate) fn narrow_prefixes(database: u8, pattern: &[u8]) -> Vec<String> {
    let literal = pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
    names::prefixes_of_keys(prefix(database), literal)
}

/// Handles KEYS. The whole reply is buffered, so the number of matches is limited.
async fn keys(session: &Session, pattern: &Bytes) -> CommandResult {
    check_search(session, pattern)?;

    // Only keys that start with the literal beginning of the pattern have to be read.
    let prefixes = narrow_prefixes(session.info.database, pattern);
    let mut keys = Vec::new();
    let mut after = None;
    loop {
        let type_filter = None;
        let page = page_under_any(session, &prefixes, after.as_ref(), type_filter).await?;
        keys.extend(matching_keys(session, page.names, pattern).await?);
        if keys.len() > KEYS_RESULTS_MAX {
            return Err(Reply::Error(format!(
                "ERR more than {KEYS_RESULTS_MAX} keys match; use SCAN"
            )));
        }

        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(Reply::Array(keys)),
        }
    }
}

/// The arguments of `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
struct ScanArguments<'a> {
    cursor: u64,
    pattern: Bytes,
    type_filter: Option<&'a Bytes>,
}

impl<'a> ScanArguments<'a> {
    /// Parses `cursor [MATCH pattern] [COUNT count] [TYPE type]`, the arguments of SCAN.
    fn parse(cursor: &[u8], options: &'a [Bytes]) -> Result<Self, Reply> {
        let Ok(cursor) = std::str::from_utf8(cursor).unwrap_or_default().parse() else {
            return Err(Reply::error("ERR invalid cursor"));
        };

        let mut arguments = Self { cursor, pattern: Bytes::from_static(b"*"), type_filter: None };
        for option in options.chunks(2) {
            let [keyword, value] = option else { return Err(syntax()) };
            if is(keyword, "MATCH") {
                arguments.pattern = value.clone();
            } else if is(keyword, "TYPE") {
                arguments.type_filter = Some(value);
            } else if is(keyword, "COUNT") {
                // COUNT is validated but ignored. Every reply covers as many keys as the limit
                // allows.
                if integer(value)? <= 0 {
                    return Err(syntax());
                }
            } else {
                return Err(syntax());
            }
        }
        Ok(arguments)
    }
}

/// Handles SCAN. One call examines a bounded number of keys, however few of them match.
async fn scan(session: &Session, cursor: &[u8], options: &[Bytes]) -> CommandResult {
    let ScanArguments { cursor, pattern, type_filter } = ScanArguments::parse(cursor, options)?;
    check_search(session, &pattern)?;

    // A cursor must be a number, so this node stores the lock name that it stands for. The cursor 0
    // starts a scan.
    let cursors = &session.shared.cursors;
    let mut after = None;
    if cursor != 0 {
        let Some(last_name) = cursors.get(&cursor) else {
            return Err(Reply::error(
                "ERR invalid cursor: it has expired or came from another node; restart the scan \
                 at 0",
            ));
        };
        after = Some(last_name);
    }

    let prefixes = narrow_prefixes(session.info.database, &pattern);
    let mut keys = Vec::new();
    let mut examined = 0;
    loop {
        let page = page_under_any(session, &prefixes, after.as_ref(), type_filter).await?;
        examined += page.examined;
        keys.extend(matching_keys(session, page.names, &pattern).await?);

        after = page.next;
        if after.is_none() || examined >= SCAN_KEYS_MAX {
            break;
        }
    }

    // In the reply, the cursor 0 means that the scan is complete.
    let mut next_cursor = 0;
    if let Some(last_name) = after {
        next_cursor = session.shared.new_cursor();
        cursors.insert(next_cursor, last_name);
    }
    Ok(Reply::Array(vec![Reply::bulk(next_cursor.to_string().as_bytes()), Reply::Array(keys)]))
}

async fn size(session: &Session) -> CommandResult {
    let prefix = prefix(session.info.database);
    let count = session.shared.service.count_locks_in_use(&session.request, prefix).await?;
    Ok(Reply::count(usize::try_from(count).unwrap_or(usize::MAX)))
}

/// Returns true for valid options of a flush command: none, SYNC or ASYNC.
pub(crate) fn are_flush_options(options: &[Bytes]) -> bool {
    options.len() < 2 && options.iter().all(|option| is(option, "SYNC") || is(option, "ASYNC"))
}

async fn flush_all(session: &Session) -> CommandResult {
    for database in 0..DATABASES {
        flush(session, prefix(database)).await?;
    }
    Ok(Reply::ok())
}

/// Deletes all keys under `prefix`. Locks that are held through another protocol are skipped.
pub(crate) async fn flush(session: &Session, prefix: &str) -> CommandResult {
    let service = &session.shared.service;
    // This releases the locks of other clients, so it needs the permission to force-release.
    service.permit(&session.request.caller, Action::Force, Scope::Prefix(prefix))?;

    let mut after = None;
    loop {
        let type_filter = None;
        let page = page(session, prefix, after.as_ref(), type_filter).await?;
        for names in page.names.chunks(FLUSH_BATCH_KEYS) {
            // A lock of another protocol fails its whole transaction, so each key gets its own.
            let deletes = names.iter().map(|name| Txn::new(delete([name.clone()]))).collect();
            for result in service.propose_all(&session.request, deletes).await {
                match result? {
                    // `Unexpected` is such a lock, which is skipped.
                    Outcome::Rejected(Rejection::Unexpected { .. }) | Outcome::Transacted(_) => {}
                    other => return Err(error::failed_write(&other)),
                }
            }
        }

        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(Reply::ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literal_start_of_pattern_narrows_to_plain_and_escaped_names() {
        for (pattern, expected) in [
            ("*", ""),
            ("gitops:lock:*", "gitops:lock:"),
            ("lock.a.*", "lock.a."),
            ("app/*", "app/"),
            ("app/a.*", "app/a"),
            ("app/jobs/n?", "app/jobs/n"),
            ("100%*", "100%"),
            ("a\n*", "a"),
            ("a b*", "a b,a%20b"),
            ("用户:*", "%E7%94%A8%E6%88%B7:,用户:"),
            ("/app*", "%/app,/app"),
        ] {
            let expected: Vec<_> = expected.split(',').map(|it| [prefix(0), it].concat()).collect();
            assert_eq!(narrow_prefixes(0, pattern.as_bytes()), expected);
        }
    }

    #[test]
    fn name_of_key_has_exactly_one_prefix_of_each_of_its_beginnings() {
        // The last two bytes are an `ä`.
        let bytes = b"a./% \xc3\xa4";
        for number in 0..bytes.len().pow(5) {
            let key =
                [0, 1, 2, 3, 4].map(|place| bytes[number / bytes.len().pow(place) % bytes.len()]);
            let name = names::from_key(prefix(0), &key).expect("the key maps to a name");
            for length in 0..=key.len() {
                let prefixes = narrow_prefixes(0, &[&key[..length], b"*"].concat());
                let matches = prefixes.iter().filter(|it| name.as_str().starts_with(it.as_str()));
                assert_eq!(matches.count(), 1, "{name} {prefixes:?}");
            }
        }
    }
}
