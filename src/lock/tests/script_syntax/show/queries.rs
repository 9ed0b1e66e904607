//! Runs the `?` queries of a script and formats their results.

use std::ops::ControlFlow;

use oarlock_core::history::PastGrant;
use oarlock_core::ids::{LeaseId, RequestId, SessionId, Token};
use oarlock_core::machine::Machine;
use oarlock_core::query::SessionView;
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::listing::PageBuilder;

use super::{
    end_reason, freeze, holder, key, lease, lock, named_holder, named_key, past, session, stamp,
};
use crate::script_syntax::parse::{Words, holder_id, name, number};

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
    let lines = records
        .map(|(key, it)| format!("{key} at {}: {}", it.revision.0, text(it.value.as_bytes())));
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
        "locks" => locks(machine, &mut words),
        "key" => {
            let asked = name(words.plain(1));
            machine.keys([&asked].into_iter(), machine.now()).iter().map(key).collect()
        }
        "keys" => {
            let prefix = words.take("prefix").unwrap_or_default();
            let limit = words.take("limit").map_or(100, number);
            let mut listing = PageBuilder::new(prefix, words.take("after"), limit);
            let page = machine.list_keys(&mut listing, usize::MAX);
            let page = page.break_value().expect("a whole page");
            let mut lines: Vec<String> = page.keys.iter().map(named_key).collect();
            lines.extend(page.next.map(|next| format!("more after {next}")));
            if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
        }
        "lease" => {
            vec![lease(&machine.lease(LeaseId(number(words.plain(1)))))]
        }
        "freezes" => {
            let freezes = machine.freezes(words.take("prefix").unwrap_or_default());
            let lines: Vec<String> = freezes.iter().map(freeze).collect();
            if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
        }
        "build" => {
            let newest = machine.newest_build(&name(words.plain(1)));
            vec![newest.map_or("none".to_string(), |build| build.to_string())]
        }
        "session" => {
            vec![match machine.session(SessionId(number(words.plain(1)))) {
                SessionView::Open(info) => session(&info),
                SessionView::Ended { how } => format!("ended {}", end_reason(how)),
                SessionView::Unknown => "unknown".to_string(),
            }]
        }
        "fence" => match machine.fence(&name(words.plain(1)), Token(number(words.plain(2)))) {
            Ok(held) => vec![format!("holds: {}", holder(&held))],
            Err(view) => [vec!["does not hold".to_string()], lock(&view)].concat(),
        },
        "history" => {
            let before = words.take("before").map(|token| Token(number(token)));
            let limit = words.take("limit").map_or(100, number);
            let mut search = HistorySearch::new(name(words.plain(1)), before, limit);
            let page = machine.search_history(&mut search, usize::MAX);
            let page = page.break_value().expect("a whole page");
            let mut lines: Vec<String> = page.grants.iter().map(past).collect();
            lines.extend(page.next.map(|next| format!("more before {}", next.0)));
            if lines.is_empty() { vec!["nothing".to_string()] } else { lines }
        }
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
                totals.answers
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
