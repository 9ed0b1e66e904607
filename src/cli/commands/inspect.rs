//! `oarlock inspect`: who holds one lock, in which mode, and who waits for it.

use std::fmt::Write as _;

use clap::Args;
use oarlock_client::stream::Cause;
use oarlock_client::wire::{
    HOLDER_KEY, Holder, InspectedLock, Lock, Metadata, Mode, Staleness, Waiter, who,
};

use crate::cli::Failure;
use crate::cli::cluster::target::Target;
use crate::cli::flags::checks::lock_name;
use crate::cli::flags::time::for_people;
use crate::cli::output::visible::in_one_line;

/// Show who holds a lock, who waits for it, and the value that it carries
///
/// Example: oarlock inspect deploy/prod
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Name of the lock
    #[arg(value_parser = lock_name)]
    name: String,
    /// Accept the answer of any node, also without a leader, and show how old it may be
    #[arg(long)]
    stale: bool,
}

pub(crate) async fn inspect(target: &Target, inspect: Inspect) -> Result<(), Failure> {
    let inspected = target.client().inspect_all(&inspect.name, inspect.stale).await?;
    target.show(&inspected, describe);
    Ok(())
}

fn describe(inspected: &InspectedLock) -> String {
    let lock = &inspected.lock;
    let mut text = format!("{}  {}\n", lock.lock, state(lock));
    // The first line has the reason of a lock that is closed.
    if let Some(why) = &lock.why
        && why.cause != Cause::LockDelay
        && !inspected.freezes.is_empty()
    {
        let _ = writeln!(text, "  {}", in_one_line(&why.text));
    }
    if let Some(build) = inspected.newest_build {
        let _ = writeln!(text, "  newest build {build}; older ones are refused");
    }
    for holder in &lock.holders {
        add_holder(&mut text, holder);
    }
    add_more(&mut text, "holders", lock.holder_count, lock.holders.len());
    if let (true, Some(token)) = (lock.holders.is_empty(), lock.last_token) {
        let _ = writeln!(text, "  last    token {token}");
    }
    for waiter in &lock.waiters {
        add_waiter(&mut text, waiter);
    }
    add_more(&mut text, "waiters", lock.queue_length, lock.waiters.len());
    if let Some(value) = &lock.value {
        let writer = if value.current { "the present holder" } else { "a former holder" };
        let shown = in_one_line(&value.value);
        let _ =
            writeln!(text, "  value   {shown}  (by {writer}, {}, {})", value.owner, value.written);
    }
    match lock.staleness_ms {
        None => {}
        Some(Staleness::Ms(age)) => {
            let _ = writeln!(text, "  this answer is up to {} old", for_people(age));
        }
        Some(Staleness::Unknown) => {
            text.push_str("  this answer may be of any age: the node has no leader\n");
        }
    }
    text
}

fn state(lock: &Lock) -> String {
    if let Some(why) = lock.why.as_ref().filter(|why| why.cause == Cause::LockDelay) {
        return why.text.clone();
    }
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

fn add_holder(text: &mut String, holder: &Holder) {
    let left = holder
        .remaining_ms
        .map_or_else(|| "no expiry".to_owned(), |ms| format!("{} left", for_people(ms)));
    let _ = writeln!(
        text,
        "  holder  {}  token {}  since {}  {left}{}",
        who(&holder.owner, &holder.metadata),
        holder.token,
        holder.since,
        permits(holder.permits)
    );
    add_metadata(text, &holder.metadata);
}

fn add_waiter(text: &mut String, waiter: &Waiter) {
    let mode = match waiter.mode {
        Mode::Exclusive => String::new(),
        Mode::Shared => "  shared".to_owned(),
        Mode::Permits => permits(waiter.permits),
    };
    let position = waiter.position;
    let time = for_people(waiter.waiting_ms);
    let _ = writeln!(
        text,
        "  waiter {position}  {}  for {time}{mode}",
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
        let _ = writeln!(text, "          {}: {}", in_one_line(key), in_one_line(value));
    }
}

/// Says how many the answer leaves out.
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
            "owner": "one", "mode": "permits", "permits": 2, "limit": 5, "token": 7, "since": "S",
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
            holder  one  token 7  since S  23h 59m left  2 permits\n          \
            job: https://ci/7\\u{1b}[31m\n  \
            waiter 1  two  for 1m 1s  4 permits\n  and 2 more waiters\n  \
            value   v1\\nv2  (by the present holder, one, W)\n  this answer is up to 12ms old\n";
        assert_eq!(shown, expected);
    }

    #[test]
    fn a_closed_lock_is_not_called_free() {
        let text = "closed for 23h 59m more (forced: runner died)";
        let why = json!({ "cause": "lock-delay", "text": text, "holders": [], "ahead": 0 });
        assert_eq!(describe(&lock(json!({ "why": why }))), format!("a  {text}\n"));
        let why = json!({ "cause": "free", "text": "nobody", "holders": [], "ahead": 0 });
        assert_eq!(describe(&lock(json!({ "why": why }))), "a  free\n");
    }
}
