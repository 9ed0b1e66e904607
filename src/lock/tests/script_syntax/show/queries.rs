//! Runs the `?` queries of a script and formats their results.

use std::ops::ControlFlow;

use oarlock_core::history::PastGrant;
use oarlock_core::ids::{AccountId, LeaseId, LockName, RequestId, SessionId, Token};
use oarlock_core::machine::Machine;
use oarlock_core::past_wait::{BlockerKind, PastWait};
use oarlock_core::query::SessionView;
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::listing::PageBuilder;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::past_waits::WaitSearch;
use oarlock_core::query::recent_grants::RecentSearch;

use super::previews::{preview, usage};
use super::{
    end_reason, freeze, holder, key, lease, lock, metadata, named_holder, named_key, or_none, past,
    session, stamp,
};
use crate::script_syntax::parse::{Words, holder_id, name, number, pipeline};

/// Shows whether a request id is in use, and the leases that wait under it.
fn request(machine: &Machine, id: RequestId) -> String {
    let known = if machine.is_duplicate_request(id) { "known" } else { "unknown" };
    let waiting = machine.waiting_of_request(id);
    let waiting = waiting.iter().map(|(name, id)| format!(", {} waits for {name}", { id.0 }));
    format!("{known}{}", waiting.collect::<String>())
}

fn records(machine: &Machine, prefix: &str) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let records = machine.cluster_records(prefix);
    let lines = records.map(|(key, record)| {
        format!("{key} at {}: {}", record.revision.0, text(record.value.as_bytes()))
    });
    let last = format!("the last revision is {}", machine.record_revision().0);
    lines.chain([last]).collect()
}

fn lock_delay(machine: &Machine, lock: &str) -> String {
    let until = machine.lock_delay_until(&name(lock));
    until.map_or_else(|| "none".to_string(), |until| format!("until {}", stamp(until)))
}

fn holder_named(machine: &Machine, name: &str) -> Vec<String> {
    let view = machine.named_holder(&holder_id(name));
    view.map_or_else(|| vec!["unknown".to_string()], |view| named_holder(&view))
}

/// Shows each lease of a named holder, and marks the persistent lease that waits for a lock.
fn holder_leases(machine: &Machine, holder_name: &str) -> Vec<String> {
    let holder = holder_id(holder_name);
    let mut lines = Vec::new();
    for entry in machine.holder_entries(&holder) {
        let is_persistent_waiter =
            machine.persistent_waiter(&holder, entry.name) == Some(entry.lease_id);
        let wait_end = machine.waits_until(entry.lease_id);
        lines.push(format!(
            "lease {} {} {}{}, ttl {}{}",
            { entry.lease_id.0 },
            if entry.is_held { "holds" } else { "waits for" },
            entry.name,
            wait_end.map_or_default(|end| format!(" until {}", stamp(end))),
            or_none(entry.ttl_ms),
            if is_persistent_waiter { ", persistent waiter" } else { "" },
        ));
    }
    if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
}

fn lease_limits(machine: &Machine, lease_id: LeaseId) -> String {
    let Some(limits) = machine.lease_limits(lease_id) else { return "unknown".to_string() };
    format!(
        "ttl {}, max {}{}, min {}, delay {}{}",
        or_none(limits.ttl_ms),
        or_none(limits.max_hold_ms),
        limits.latest_end.map_or_default(|end| format!(" until {}", stamp(end))),
        limits.min_hold_ms,
        limits.lock_delay_ms,
        if limits.is_freeze_or_persistent { ", freeze or persistent" } else { "" },
    )
}

fn wanted(machine: &Machine, lease_id: LeaseId) -> String {
    let Some((next, queue_length, build)) = machine.wanted(lease_id) else {
        return "no eligible waiter".to_string();
    };
    format!("next is {}, {queue_length} waiting, highest build {}", next.owner, or_none(build))
}

/// Runs a query for a build number. `build-of` and `highest-build` are about one pipeline, or about
/// the builds without a pipeline. The other two cover all builds of the lock.
fn build(machine: &Machine, words: &mut Words) -> Option<u64> {
    let lock = name(words.plain(1));
    match words.plain(0) {
        "build-of" => machine.newest_build_of(&lock, words.take("pipeline").map(pipeline).as_ref()),
        "highest-build" => {
            machine.highest_build(&lock, words.take("pipeline").map(pipeline).as_ref())
        }
        "waiting-build" => machine.waiting_build(&lock),
        _ => machine.newest_build(&lock),
    }
}

fn locks(machine: &Machine, words: &mut Words) -> Vec<String> {
    let prefix = words.take("prefix").unwrap_or_default();
    let limit = words.take("limit").map_or(100, number);
    let mut listing = PageBuilder::new(prefix, words.take("after"), limit);
    let page = machine.list_locks(&mut listing, usize::MAX);
    let page = page.break_value().expect("a whole page");
    let mut lines: Vec<String> = page.locks.iter().flat_map(lock).collect();
    lines.extend(page.next.map(|next| format!("more after {next}")));
    if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
}

fn keys(machine: &Machine, words: &mut Words) -> Vec<String> {
    let prefix = words.take("prefix").unwrap_or_default();
    let limit = words.take("limit").map_or(100, number);
    let mut listing = PageBuilder::new(prefix, words.take("after"), limit);
    let page = machine.list_keys(&mut listing, usize::MAX);
    let page = page.break_value().expect("a whole page");
    let mut lines: Vec<String> = page.keys.iter().map(named_key).collect();
    lines.extend(page.next.map(|next| format!("more after {next}")));
    if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
}

fn history(machine: &Machine, words: &mut Words) -> Vec<String> {
    let before = words.take("before").map(|token| Token(number(token)));
    let limit = words.take("limit").map_or(100, number);
    let mut search = HistorySearch::new(name(words.plain(1)), before, limit);
    let page = machine.search_history(&mut search, usize::MAX);
    let page = page.break_value().expect("a whole page");
    let mut lines: Vec<String> = page.grants.iter().map(past).collect();
    lines.extend(page.next.map(|next| format!("more before {}", next.0)));
    if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
}

fn recent(machine: &Machine, prefix: &str) -> Vec<String> {
    let scope = NameRange::Prefix(prefix.to_string());
    let mut search = RecentSearch::new(scope, 0, usize::MAX, usize::MAX);
    loop {
        if let ControlFlow::Break(found) = machine.search_recent(&mut search, usize::MAX) {
            return found.grants.iter().map(past).collect();
        }
    }
}

fn waits(machine: &Machine, prefix: &str) -> Vec<String> {
    let mut search = WaitSearch::new(vec![NameRange::Prefix(prefix.to_string())], 0, usize::MAX);
    let found = machine.search_waits(&mut search, usize::MAX).break_value().expect("all waits");
    if found.waits.is_empty() {
        return vec!["nothing".to_string()];
    }
    found.waits.iter().flat_map(past_wait).collect()
}

/// Shows a wait, and each of its blockers on a further line.
fn past_wait(wait: &PastWait) -> Vec<String> {
    let mut lines = vec![format!(
        "{} waited {} of {} for {}, requests {}, {}{}{}{}",
        wait.owner,
        wait.waited_ms,
        wait.elapsed_ms,
        wait.name,
        wait.requests,
        end_reason(wait.end_reason),
        wait.reason.as_ref().map_or_default(|reason| format!(", {reason}")),
        metadata(&wait.metadata),
        if wait.omitted > 0 { format!(", after {} omitted", wait.omitted) } else { String::new() },
    )];
    for blocker in &wait.blockers {
        let kind = match &blocker.kind {
            BlockerKind::Holder { others } => format!("holder and {others} others"),
            BlockerKind::Freeze(name) => format!("freeze of {name}"),
            BlockerKind::LockDelay => "lock-delay".to_string(),
            BlockerKind::MinHold => "minimum hold".to_string(),
            BlockerKind::Waiter => "waiter".to_string(),
        };
        lines.push(format!(
            "  {kind} at {}: {}, token {}{}",
            blocker.name,
            or_none(blocker.owner.as_ref()),
            or_none(blocker.token.map(|token| token.0)),
            metadata(&blocker.metadata),
        ));
    }
    lines
}

fn grant_of_token(machine: &Machine, token: Token) -> Option<PastGrant> {
    let mut search = TokenSearch::new(token);
    loop {
        if let ControlFlow::Break(found) = machine.search_token(&mut search, usize::MAX) {
            return found;
        }
    }
}

/// Runs a query line, given without its leading `?`, and returns the result lines.
pub(crate) fn run_query(machine: &Machine, query: &str) -> Vec<String> {
    if let Some(command) = query.strip_prefix("preview ") {
        return vec![preview(machine, command)];
    }

    let mut words = Words::new(query);
    let lines = match words.plain(0) {
        "lock" => {
            let holders_max = words.take("holders").map_or(100, number);
            let waiters_max = words.take("waiters").map_or(100, number);
            lock(&machine.lock(&name(words.plain(1)), holders_max, waiters_max))
        }
        "delay" => vec![lock_delay(machine, words.plain(1))],
        "minimum" => {
            vec![machine.is_in_min_hold(&name(words.plain(1)), machine.now()).to_string()]
        }
        "holder" => holder_named(machine, words.plain(1)),
        "holder-leases" => holder_leases(machine, words.plain(1)),
        "lease-limits" => vec![lease_limits(machine, LeaseId(number(words.plain(1))))],
        "usage" => vec![usage(machine.account_usage(AccountId(number(words.plain(1)))))],
        "freeze-count" => vec![machine.freeze_count().to_string()],
        "wanted" => vec![wanted(machine, LeaseId(number(words.plain(1))))],
        "build" | "build-of" | "highest-build" | "waiting-build" => {
            vec![or_none(build(machine, &mut words))]
        }
        "locks" => locks(machine, &mut words),
        "key" => {
            let names: Vec<LockName> = words.plain[1..].iter().map(|lock| name(lock)).collect();
            machine.keys(names.iter(), machine.now()).iter().map(key).collect()
        }
        "keys" => keys(machine, &mut words),
        "lease" => {
            vec![lease(&machine.lease(LeaseId(number(words.plain(1)))))]
        }
        "freezes" => {
            let freezes = machine.freezes(words.take("prefix").unwrap_or_default());
            let lines: Vec<String> = freezes.iter().map(freeze).collect();
            if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
        }
        "session" => {
            vec![match machine.session(SessionId(number(words.plain(1)))) {
                SessionView::Open(info) => session(&info),
                SessionView::Ended { end_reason: how } => format!("ended {}", end_reason(how)),
                SessionView::Unknown => "unknown".to_string(),
            }]
        }
        "fence" => match machine.fence(&name(words.plain(1)), Token(number(words.plain(2)))) {
            Ok(held) => vec![format!("holds: {}", holder(&held))],
            Err(view) => [vec!["does not hold".to_string()], lock(&view)].concat(),
        },
        "history" => history(machine, &mut words),
        "recent" => recent(machine, words.plain(1)),
        "waits" => waits(machine, words.take("prefix").unwrap_or_default()),
        "loss" => {
            let searched_max = words.take("searched").map_or(100, number);
            let grant = machine.last_loss(&name(words.plain(1)), searched_max);
            vec![grant.map_or("nothing".to_string(), past)]
        }
        "queue" => {
            let queue = machine.queue(&name(words.plain(1)));
            vec![format!("leases {:?}", queue.iter().map(|id| id.0).collect::<Vec<u128>>())]
        }
        "request" => vec![request(machine, RequestId(number(words.plain(1))))],
        "level" => vec![machine.level().to_string()],
        "token" => {
            let grant = grant_of_token(machine, Token(number(words.plain(1))));
            vec![grant.map_or("unknown".to_string(), |grant| past(&grant))]
        }
        "totals" => {
            let totals = machine.totals();
            vec![format!(
                "{} locks, {} held, {} waiting, {} sessions, {} answers",
                totals.locks,
                totals.leases_held,
                totals.leases_waiting,
                totals.sessions,
                totals.request_ids
            )]
        }
        "records" => records(machine, words.take("prefix").unwrap_or_default()),
        "due" => {
            let due = machine.next_due().map_or("nothing due".to_string(), stamp);
            let rest = if machine.has_pending() { "pending" } else { "at rest" };
            vec![format!("{due}, {rest}")]
        }
        other => panic!("unknown query {other}"),
    };
    words.done();
    lines
}
