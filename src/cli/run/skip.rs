//! Reports that `oarlock run` exits with 0 without running its command.
//!
//! Such an exit looks like a success to cron and to CI systems, so it always prints one line that
//! says why, which client does the work instead, and since when. Every skip goes through
//! [`skipped`].

use std::io::Write as _;
use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::{Metadata, PastGrant, Problem, Tick, who};
use oarlock_core::history;
use tokio::time::timeout;

use crate::cli::output::escape::escape_line;
use crate::cli::output::owners::BUILD_KEY;
use crate::cli::output::stderr;
use crate::cli::output::time_format::{Clock, span_ms};
use crate::cli::{CliError, note};

/// How long the search for the other client may delay the exit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of past grants that are searched for a build.
const HISTORY_MAX: u32 = 100;

/// Prints why the command did not run, and returns exit code 0.
pub(super) fn skipped(why: &str) -> CliError {
    let line = escape_line(&format!("oarlock: the command did not run: {why}"));
    if std::env::var_os("GITHUB_ACTIONS").is_some_and(|value| value == "true") {
        // GitHub shows a notice in the summary of the run, where the step itself is only green.
        // `note` would escape this logging command like any other.
        let notice = format!("::notice::{}\n", line.replace('%', "%25"));
        let _ = stderr::Log.write_all(notice.as_bytes());
    } else {
        note(&line);
    }
    CliError::status(0)
}

/// Describes the run of this tick, or that of the previous tick if it still holds the lock.
pub(super) fn tick_of(rejection: &Problem, tick: &Tick) -> String {
    let lock = rejection.lock.as_deref().unwrap_or("the job");
    let owner = &tick.owner;
    let started = Clock::local().moment_of(&tick.started);
    if rejection.kind != "tick-done" {
        format!(
            "{owner} started the previous scheduled run of {lock} at {started}, and still holds the lock"
        )
    } else if tick.running {
        format!("{owner} started this scheduled run of {lock} at {started}, and is still running")
    } else {
        // A command that fails releases its lock like one that succeeds.
        format!(
            "{owner} started this scheduled run of {lock} at {started}, and has exited with an \
             unknown result; to rerun it, omit --once-per"
        )
    }
}

/// Whether a lock is closed only because a client that did the work released it within its minimum
/// hold time. A `wait-timeout` does not say so, nor does any rejection from release 0.2.0.
pub(super) async fn is_in_minimum_hold(client: &Client, rejection: &Problem) -> bool {
    let Some(lock) = &rejection.lock else { return false };
    ["lock-held", "wait-timeout"].contains(&rejection.kind.as_str())
        && client.inspect_all(lock, false).await.is_ok_and(|lock| lock.in_shortest_hold)
}

/// Describes the client that holds a lock, or that released it within its minimum hold time.
pub(super) async fn held_by(client: &Client, rejection: &Problem) -> String {
    let lock = rejection.lock.as_deref().unwrap_or("the lock");
    if let Some(holder) = rejection.holders.iter().flatten().next() {
        let name = who(&holder.owner, &holder.metadata);
        let since = Clock::local().moment_of(&holder.since);
        return format!("{lock} is held by {name} since {since}{}", reason(&holder.metadata));
    }
    let state = rejection.why.as_ref().map_or(&rejection.detail, |why| &why.text);
    match grants(client, lock, 1).await.first() {
        Some(last) => format!("{lock} was {}; now: {state}", granted(last)),
        None => format!("{lock}: {state}"),
    }
}

/// Describes the build that superseded this one. Without the `inspect` permission, only its number
/// is known.
pub(super) async fn superseded_by(client: &Client, lock: &str, build: u64) -> String {
    let number = build.to_string();
    let is_build = |metadata: &Metadata| {
        [history::BUILD_KEY, BUILD_KEY].iter().any(|key| metadata.get(*key) == Some(&number))
    };
    // The queue is read first, so that a build that is granted in between is found in the history.
    let state = timeout(LOOKUP_TIMEOUT, client.inspect(lock, false)).await;
    let waiters = state.ok().and_then(Result::ok).map(|state| state.waiters).unwrap_or_default();
    let newer = format!("the newer build {build}");
    if let Some(waiter) = waiters.iter().find(|waiter| is_build(&waiter.metadata)) {
        let name = who(&waiter.owner, &waiter.metadata);
        let waited = span_ms(waiter.waiting_ms);
        return format!(
            "{newer} of {name} has been waiting for {lock} for {waited}, and has not run yet"
        );
    }
    match grants(client, lock, HISTORY_MAX).await.iter().find(|grant| is_build(&grant.metadata)) {
        Some(grant) => format!("{lock} was {}, for {newer}", granted(grant)),
        None => format!("{newer} was granted {lock} or is waiting for it"),
    }
}

/// The latest grants of a lock, or none if they cannot be read in time.
async fn grants(client: &Client, lock: &str, limit: u32) -> Vec<PastGrant> {
    let history = timeout(LOOKUP_TIMEOUT, client.history(lock, None, limit)).await;
    history.ok().and_then(Result::ok).map(|history| history.grants).unwrap_or_default()
}

fn granted(grant: &PastGrant) -> String {
    let since = Clock::local().moment_of(&grant.since);
    format!("granted to {} at {since}", who(&grant.owner, &grant.metadata))
}

fn reason(metadata: &Metadata) -> String {
    metadata.get("reason").map(|reason| format!(": \"{reason}\"")).unwrap_or_default()
}
