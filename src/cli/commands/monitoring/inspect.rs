//! `oarlock inspect`: shows the holders, waiters and value of one lock.

use std::fmt::Write as _;

use clap::Args;
use oarlock_client::stream::Cause;
use oarlock_client::wire::{
    HOLDER_KEY, Holder, InspectedLock, Lock, Metadata, Mode, Staleness, Waiter, who,
};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::parsers::lock_name;
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::{DelayCause, frozen};
use crate::cli::output::time_format::{Clock, span_ms};

/// Show the holders, waiters and value of a lock
///
/// Example: oarlock inspect deploy/prod
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Name of the lock
    #[arg(value_name = "LOCK", value_parser = lock_name)]
    name: String,
    /// Allow a stale read from any node, which works without a leader, and show its maximum age
    #[arg(long)]
    stale: bool,
}

pub(crate) async fn inspect(globals: &GlobalArgs, inspect: InspectArgs) -> Result<(), CliError> {
    let inspected = globals.client().inspect_all(&inspect.name, inspect.stale).await?;
    globals.show(&inspected, |inspected| describe(inspected, &Clock::local()));
    Ok(())
}

fn describe(inspected: &InspectedLock, clock: &Clock) -> String {
    let lock = &inspected.lock;
    let mut text = format!("{}  {}\n", lock.lock, states(inspected, clock).join("\n  "));
    if let Some(builds) = builds(inspected) {
        let _ = writeln!(text, "  {builds}");
    }
    for holder in &lock.holders {
        add_holder(&mut text, holder, clock);
    }
    add_more(&mut text, "holders", lock.holder_count, lock.holders.len());
    if let (true, Some(token)) = (lock.holders.is_empty(), lock.last_token) {
        let _ = writeln!(text, "  last    token {token}");
    }
    for (index, waiter) in lock.waiters.iter().enumerate() {
        add_waiter(&mut text, waiter, inspected.waiter_ids.get(index));
    }
    add_more(&mut text, "waiters", lock.queue_length, lock.waiters.len());
    if let Some(value) = &lock.value {
        let writer = if value.current { "the current holder" } else { "a former holder" };
        let shown = escape_line(&value.value);
        let written = clock.moment_of(&value.written);
        let _ = writeln!(text, "  value   {shown}  (by {writer}, {}, {written})", value.owner);
    }
    match lock.staleness_ms {
        None => {}
        Some(Staleness::Ms(age)) => {
            let _ = writeln!(text, "  stale read: up to {} old", span_ms(age));
        }
        Some(Staleness::Unknown) => {
            text.push_str("  stale read of unknown age: the node has no leader\n");
        }
    }
    text
}

/// Returns one line for each state that applies: held, frozen, in lock-delay. The server reports
/// the cause `lock-delay` for both of the last two.
fn states(inspected: &InspectedLock, clock: &Clock) -> Vec<String> {
    let lock = &inspected.lock;
    if inspected.freezes.is_empty() {
        let why = lock.why.as_ref().filter(|why| why.cause == Cause::LockDelay);
        return vec![why.map_or_else(|| held(lock), |why| escape_line(&why.text))];
    }
    let mut states = Vec::from_iter(lock.held.then(|| held(lock)));
    states.push(format!("frozen: {}", frozen(&inspected.freezes, clock)));
    let delayed_ms = lock.why.as_ref().and_then(|why| why.reopens_in_ms);
    states.extend(delayed_ms.map(|ms| DelayCause::of(inspected).describe(ms)));
    states
}

/// Describes which build numbers the lock rejects.
fn builds(inspected: &InspectedLock) -> Option<String> {
    Some(match (inspected.newest_build, inspected.waiting_build) {
        (None, None) => return None,
        (Some(granted), None) => format!("newest build {granted}; older ones are rejected"),
        (None, Some(waiting)) => format!("build {waiting} is waiting; older ones are rejected"),
        (Some(granted), Some(waiting)) => {
            format!(
                "newest build {granted}, and build {waiting} is waiting; those older than {waiting} are rejected"
            )
        }
    })
}

fn held(lock: &Lock) -> String {
    match lock.holders.first() {
        None if lock.held => "held".to_owned(),
        None => "free".to_owned(),
        Some(first) => match first.mode {
            Mode::Exclusive => "held, exclusive".to_owned(),
            Mode::Shared => "held, shared".to_owned(),
            Mode::Permits => {
                let taken: u32 = lock.holders.iter().filter_map(|holder| holder.permits).sum();
                let or_more = if lock.holder_count > lock.holders.len() as u64 { "+" } else { "" };
                let limit = first.limit.unwrap_or(taken);
                format!("held, {taken}{or_more} of {limit} permits taken")
            }
        },
    }
}

fn add_holder(text: &mut String, holder: &Holder, clock: &Clock) {
    let left = holder
        .remaining_ms
        .map_or_else(|| "no expiry".to_owned(), |ms| format!("{} left", span_ms(ms)));
    let _ = writeln!(
        text,
        "  holder  {}  token {}  since {}  {left}{}",
        who(&holder.owner, &holder.metadata),
        holder.token,
        clock.moment_of(&holder.since),
        permits(holder.permits)
    );
    add_metadata(text, &holder.metadata);
}

fn add_waiter(text: &mut String, waiter: &Waiter, id: Option<&String>) {
    let id = id.map(|id| format!("  ID {id}")).unwrap_or_default();
    let mode = match waiter.mode {
        Mode::Exclusive => String::new(),
        Mode::Shared => "  shared".to_owned(),
        Mode::Permits => permits(waiter.permits),
    };
    let position = waiter.position;
    let time = span_ms(waiter.waiting_ms);
    let _ = writeln!(
        text,
        "  waiter {position}  {}  for {time}{mode}{id}",
        who(&waiter.owner, &waiter.metadata)
    );
    add_metadata(text, &waiter.metadata);
}

fn permits(count: Option<u32>) -> String {
    match count {
        None => String::new(),
        Some(1) => "  1 permit".to_owned(),
        Some(count) => format!("  {count} permits"),
    }
}

fn add_metadata(text: &mut String, metadata: &Metadata) {
    for (key, value) in metadata.iter().filter(|(key, _)| *key != HOLDER_KEY) {
        let _ = writeln!(text, "          {}: {}", escape_line(key), escape_line(value));
    }
}

/// Appends the number of items that the response omitted.
fn add_more(text: &mut String, what: &str, all: u64, shown: usize) {
    let more = all.saturating_sub(shown as u64);
    if more > 0 {
        let _ = writeln!(text, "  and {more} more {what}");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cli::output::time_format::tests::berlin;

    fn describe(inspected: &InspectedLock) -> String {
        super::describe(inspected, &berlin())
    }

    fn lock(fields: Value) -> InspectedLock {
        let mut lock = json!({
            "lock": "a", "held": false, "holders": [], "holder_count": 0, "waiters": [],
            "queue_length": 0, "last_token": null, "token_ceiling": 9, "revision": 3,
        });
        let Value::Object(fields) = fields else { panic!("fields are an object") };
        lock.as_object_mut().expect("an object").extend(fields);
        serde_json::from_value(lock).expect("a lock")
    }

    #[test]
    fn permits_metadata_waiters_value_and_age_are_shown() {
        let holder = json!({
            "owner": "one", "mode": "permits", "permits": 2, "limit": 5, "token": 7, "since": "2026-12-21T08:00:00Z",
            "held_ms": 1, "remaining_ms": 86_390_000, "in_session": false,
            "metadata": { "job": "https://ci/7\u{1b}[31m" },
        });
        let waiter = json!({
            "owner": "two", "mode": "permits", "permits": 4, "position": 1, "waiting_ms": 61_000,
            "attached": true,
        });
        let value = json!({
            "lock": "a", "value": "v1\nv2", "token": 7, "owner": "one", "written": "W",
            "revision": 2, "current": true,
        });
        let shown = describe(&lock(json!({
            "held": true, "holders": [holder], "holder_count": 1, "waiters": [waiter],
            "queue_length": 3, "value": value, "staleness_ms": 12,
        })));
        let expected = "a  held, 2 of 5 permits taken\n  \
            holder  one  token 7  since Mon 21 Dec 09:00 CET  24 h left  2 permits\n          \
            job: https://ci/7\\u{1b}[31m\n  \
            waiter 1  two  for 1 min 1 s  4 permits\n  and 2 more waiters\n  \
            value   v1\\nv2  (by the current holder, one, W)\n  stale read: up to 12 ms old\n";
        assert_eq!(shown, expected);
    }

    #[test]
    fn freeze_and_lock_delay_are_shown_separately() {
        let freeze = json!({
            "name": "a", "owner": "anna", "token": 1, "since": "2026-12-22T11:44:00Z", "ends_in_ms": 7_197_000,
        });
        let mut why = json!({ "cause": "lock-delay", "text": "t", "holders": [], "ahead": 0 });
        let frozen = "a  frozen: `a` by anna since 12:44 CET, until 14:44 CET (2 h)\n";
        assert_eq!(describe(&lock(json!({ "why": why, "freezes": [freeze] }))), frozen);
        why["reopens_in_ms"] = 3_000.into();
        let both = describe(&lock(json!({ "why": why, "freezes": [freeze] })));
        assert_eq!(both, format!("{frozen}  in lock-delay for 3 s more\n"));
        let held = json!({ "why": why, "freezes": [freeze], "in_shortest_hold": true });
        assert!(describe(&lock(held)).ends_with("in minimum hold time for 3 s more\n"));
    }

    #[test]
    fn waiting_build_determines_rejection_threshold() {
        let shown = describe(&lock(json!({ "newest_build": 201, "waiting_build": 203 })));
        assert!(
            shown.contains("build 203 is waiting; those older than 203 are rejected"),
            "{shown}"
        );
    }

    #[test]
    fn lock_in_lock_delay_is_not_shown_as_free() {
        let text = "in lock-delay for 24 h more";
        let why = json!({ "cause": "lock-delay", "text": text, "holders": [], "ahead": 0 });
        assert_eq!(describe(&lock(json!({ "why": why }))), format!("a  {text}\n"));
        let why = json!({ "cause": "free", "text": "nobody", "holders": [], "ahead": 0 });
        assert_eq!(describe(&lock(json!({ "why": why }))), "a  free\n");
    }
}
