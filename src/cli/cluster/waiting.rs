//! Waiting for locks in `oarlock acquire` and `oarlock run`.
//!
//! While a request is queued, its position is shown on stderr: continuously on a terminal, and
//! periodically in a log. The client library does the waiting itself, in its acquire loop.

use std::collections::BTreeMap;
use std::future::{Future, pending};
use std::io::{IsTerminal, Write};
use std::pin::Pin;
use std::time::Duration;

use oarlock_client::stream::{Cause, Place};
use oarlock_client::wire::{Freeze, Leases};
use oarlock_client::{Client, ClientError, HolderClient, Queued};
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::cluster::nesting;
use crate::cli::flags::duration::ms;
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::{frozen, held_by};
use crate::cli::output::time_format::{Clock, span};
use crate::cli::{CliError, note};

/// The reason of the failure report for a grant that the command does not get.
pub(crate) const NOT_STARTED: &str = "the command did not start";
/// Time that the release of an unused grant may delay the exit.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Refresh interval of the status line on a terminal.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a wait must last before it is logged. The help of `--wait` states it.
const LOG_AFTER: Duration = Duration::from_secs(5);
/// Minimum interval between log lines when the holders change quickly.
const LOG_EVERY_MIN: Duration = Duration::from_secs(10);
/// Interval between log lines while nothing changes.
const LOG_EVERY: Duration = Duration::from_mins(5);
/// Terminal control sequence that moves to the start of the line and clears it.
const CLEAR: &str = "\r\x1b[2K";

/// The size of an `--any` request: `needed` locks out of `offered`.
#[derive(Clone, Copy)]
struct PoolRequest {
    needed: u64,
    offered: usize,
}

/// The position of a request in one lock's queue, and the time at which it was received.
struct QueuePosition {
    queued: Queued,
    received_at: Instant,
}

impl QueuePosition {
    fn status_line(&self, request: &LockRequest) -> String {
        let Queued { place, freezes, .. } = &self.queued;
        status_line(place, freezes, self.received_at.elapsed(), request.pool())
    }

    fn distance(&self) -> (bool, u64) {
        distance(&self.queued.place)
    }
}

/// The latest queue position for each lock name.
type PositionsByLock = BTreeMap<String, QueuePosition>;

/// Shows the progress of a request while it waits.
pub(crate) struct Progress<'a> {
    client: &'a Client,
    request: &'a LockRequest,
    positions: watch::Sender<PositionsByLock>,
}

impl LockRequest {
    /// Returns the pool size if this is an `--any` request for multiple locks.
    fn pool(&self) -> Option<PoolRequest> {
        let offered = self.names.len();
        match self.options.any {
            Some(needed) if offered > 1 => Some(PoolRequest { needed, offered }),
            Some(_) | None => None,
        }
    }

    /// Converts a rejection into an error. For a pool the server reports only one of the locks, so
    /// the message adds that the pool as a whole is unavailable.
    pub(crate) fn to_error(&self, failure: ClientError) -> CliError {
        let error = CliError::from(failure);
        let Some(PoolRequest { needed, offered }) = self.pool() else { return error };

        // Other errors, such as a missing permission, say nothing about the state of the pool.
        if !matches!(error.kind(), Some("lock-held" | "frozen" | "wait-timeout")) {
            return error;
        }

        let shortage = match needed {
            1 => format!("none of the {offered} locks is free"),
            _ => format!("fewer than {needed} of the {offered} locks are free"),
        };
        let message = format!("{shortage}; {}", error.message);
        error.with_message(message)
    }

    /// Selects the queue position to display: the furthest from a grant if all locks are needed,
    /// and the nearest for a pool.
    fn displayed_position<'a>(&self, positions: &'a PositionsByLock) -> Option<&'a QueuePosition> {
        if self.pool().is_some() {
            positions.values().min_by_key(|position| position.distance())
        } else {
            positions.values().max_by_key(|position| position.distance())
        }
    }

    /// Returns true if freezes block so many locks that the request cannot be granted.
    fn is_frozen(&self, positions: &PositionsByLock) -> bool {
        // `--override` bypasses all freezes.
        if self.options.override_reason.is_some() {
            return false;
        }

        // `--under` bypasses one freeze. Events do not contain the lease ids that would say which.
        let bypassed_freezes = usize::from(self.options.under.is_some());
        let blocked_locks = positions
            .values()
            .filter(|position| position.queued.freezes.len() > bypassed_freezes)
            .count();
        blocked_locks as u64 > self.spare_locks()
    }
}

impl<'a> Progress<'a> {
    pub(crate) fn new(client: &'a Client, request: &'a LockRequest) -> Self {
        Self { client, request, positions: watch::Sender::default() }
    }

    /// Records a new position in one of the request's queues.
    pub(crate) fn record(&self, queued: Queued) {
        let lock = queued.place.lock.clone();
        let position = QueuePosition { queued, received_at: Instant::now() };
        self.positions.send_modify(|positions| {
            positions.insert(lock, position);
        });
    }

    /// Returns true if freezes block so many locks that the request cannot be granted.
    pub(crate) fn is_frozen(&self) -> bool {
        self.request.is_frozen(&self.positions.borrow())
    }

    /// Shows the queue position and any outage until the acquire has ended.
    pub(crate) async fn show_during<T>(&self, acquiring: impl Future<Output = T>) -> T {
        let result = tokio::select! {
            biased;
            result = Box::pin(acquiring) => result,
            never = self.show_position() => never,
            never = report_outage(self.client, self.request) => never,
        };

        // A request that was never queued has shown no status line.
        if !self.request.is_quiet && !self.positions.borrow().is_empty() {
            clear_line();
        }
        result
    }

    async fn show_position(&self) -> ! {
        if self.request.is_quiet {
            pending::<!>().await;
        }
        if is_terminal() {
            show_on_terminal(self.positions.subscribe(), self.request).await;
        }
        if self.request.wait_ms > Some(0) {
            show_in_log(self.positions.subscribe(), self.request).await;
        }
        // A request that does not wait has no progress to log.
        pending().await
    }
}

/// Acquires persistent locks for a named holder, showing the queue position while it waits.
pub(crate) async fn acquire_persistent(
    holder: &HolderClient,
    request: &LockRequest,
) -> Result<Leases, ClientError> {
    let progress = Progress::new(holder.client(), request);
    let acquiring = holder.acquire_locks(request.to_acquire(), |queued| progress.record(queued));
    let (granted, _trust) = progress.show_during(acquiring).await?;
    Ok(granted)
}

/// Logs why no node serves the request. The client retries for the whole wait, which may be hours.
async fn report_outage(client: &Client, request: &LockRequest) -> ! {
    const NO_LEADER: &str = "no reachable node has a leader with a quorum; see `oarlock status`";
    let mut reported: Option<(String, Instant)> = None;
    loop {
        sleep(REFRESH_INTERVAL).await;
        let problem = if client.has_no_leader() {
            Some(NO_LEADER.to_owned())
        } else {
            client.foreign_cluster_hint().or_else(|| client.outage_error())
        };
        if request.wait_ms > Some(0)
            && let Some(problem) = problem
            && reported
                .as_ref()
                .is_none_or(|(old, at)| *old != problem || at.elapsed() >= LOG_EVERY)
        {
            clear_line();
            note(&format!("oarlock: waiting for {}: {problem}", request.names.join(", ")));
            sleep(LOG_EVERY_MIN).await;
            reported = Some((problem, Instant::now()));
        }
    }
}

/// Rejects a request that an enclosing `oarlock run` blocks. The request has not been sent yet, so an
/// interruption has nothing to cancel.
pub(crate) async fn check_nesting(
    client: &Client,
    request: &LockRequest,
    interrupt: Pin<&mut impl Future<Output = Option<Signal>>>,
) -> Result<(), CliError> {
    tokio::select! {
        biased;
        signal = interrupt => Err(interrupted_by(signal, "interrupted".to_owned())),
        result = Box::pin(nesting::check(client, request)) => Ok(result?),
    }
}

/// Returns the error of a request that was interrupted, with or without a signal.
pub(crate) fn interrupted_error(
    request: &LockRequest,
    signal: Option<Signal>,
    is_cancelled: bool,
) -> CliError {
    let message = if is_cancelled {
        "interrupted; the request was canceled".to_owned()
    } else if request.tick.is_some() {
        // A scheduled run (`--once-per`) is not cancelled, because a release would record a run.
        "interrupted; if this start took the scheduled run, the run fails when its lock expires; to \
         rerun it then, omit --once-per"
            .to_owned()
    } else {
        format!(
            "interrupted, but no node confirmed that the request was canceled; check {} with \
             `oarlock inspect`",
            request.names.join(", ")
        )
    };
    interrupted_by(signal, message)
}

fn interrupted_by(signal: Option<Signal>, message: String) -> CliError {
    let error = CliError::interrupted(message);
    match signal {
        Some(signal) => error.by_signal(signal),
        None => error,
    }
}

/// Gives the release of an unused grant a little more time, because the process exits next.
pub(crate) async fn finish_release(client: &Client) {
    let _ = timeout(RELEASE_TIMEOUT, client.given_back()).await;
}

/// Whether stderr is a terminal on which a line can be redrawn.
fn is_terminal() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn write_to_terminal(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Clears the status line on the terminal.
pub(crate) fn clear_line() {
    if is_terminal() {
        write_to_terminal(CLEAR);
    }
}

/// Keeps the status line on the terminal up to date.
async fn show_on_terminal(
    mut positions: watch::Receiver<PositionsByLock>,
    request: &LockRequest,
) -> ! {
    let mut shown_line = String::new();
    loop {
        let line = request
            .displayed_position(&positions.borrow_and_update())
            .map(|position| position.status_line(request));
        if let Some(line) = line
            && line != shown_line
        {
            // Wrapping is disabled, because a line that wraps cannot be cleared.
            write_to_terminal(&format!("{CLEAR}\x1b[?7l{line}\x1b[?7h"));
            shown_line = line;
        }

        // The estimate counts down, so the line also changes without a new position.
        tokio::select! {
            changed = positions.changed() => {
                // No further position can arrive. The caller ends this future by dropping it.
                if changed.is_err() {
                    pending::<!>().await;
                }
            }
            () = sleep(REFRESH_INTERVAL) => {}
        }
    }
}

/// Returns a sort key for how far a request is from a grant. A lock that is held or in its
/// lock-delay ranks as further away than any free lock.
fn distance(place: &Place) -> (bool, u64) {
    (matches!(place.why.cause, Cause::Held | Cause::LockDelay), place.position)
}

/// Logs what a long wait is blocked on: after [`LOG_AFTER`], whenever the holders change, and every
/// [`LOG_EVERY`].
async fn show_in_log(mut positions: watch::Receiver<PositionsByLock>, request: &LockRequest) -> ! {
    sleep(LOG_AFTER).await;
    loop {
        // The borrow blocks updates of the positions, so it ends before the next `await`. The
        // obstacles decide when the next line is due.
        let (line, logged) = {
            let positions = positions.borrow_and_update();
            let line = match request.displayed_position(&positions) {
                Some(position) => position.status_line(request),
                None => {
                    format!("waiting for {}: not queued yet", request.names.join(", "))
                }
            };
            (line, obstacles(request, &positions))
        };
        let repeat_at = Instant::now() + LOG_EVERY;
        note(&format!("oarlock: {line}"));

        // A busy lock must not flood the log.
        sleep(LOG_EVERY_MIN).await;
        tokio::select! {
            _ = positions.wait_for(|latest| obstacles(request, latest) != logged) => {}
            () = sleep_until(repeat_at) => {}
        }
    }
}

/// Returns the fencing tokens of the holders and freezes of the displayed lock, and whether the first
/// holder has a warning. Returns `None` if the request is not known to be queued.
fn obstacles(request: &LockRequest, positions: &PositionsByLock) -> Option<(Vec<u64>, bool)> {
    let queued = &request.displayed_position(positions)?.queued;
    let holders = &queued.place.why.holders;
    let has_warning = holders.first().is_some_and(|holder| holder.warning().is_some());
    let holder_tokens = holders.iter().map(|holder| holder.token);
    let freeze_tokens = queued.freezes.iter().map(|freeze| freeze.token);
    Some((holder_tokens.chain(freeze_tokens).collect(), has_warning))
}

/// Formats the status line: queue position, estimated wait, and current holder. `age` is the time
/// since the node reported `place` and `freezes`.
fn status_line(
    place: &Place,
    freezes: &[Freeze],
    age: Duration,
    pool: Option<PoolRequest>,
) -> String {
    let holders = held_by(&place.why.holders);

    // The estimate is based on recent hold times. Once it has run out, a holder that is still there
    // is taking longer than usual.
    let time_left = place.estimate_ms.map(|ms| Duration::from_millis(ms).saturating_sub(age));
    let estimate = match time_left {
        Some(Duration::ZERO) if holders.is_some() => ", longer than usual".to_owned(),
        None | Some(Duration::ZERO) => String::new(),
        Some(left) => format!(", about {} left", span(Duration::from_secs(left.as_secs().max(1)))),
    };

    let obstacles = match (freezes, holders) {
        // This text explains a wait without a freeze or a holder, such as for a lock-delay.
        ([], None) => place.why.text.clone(),
        ([], Some(holders)) => holders,
        (freezes, None) => describe_freezes(freezes, age),
        (freezes, Some(holders)) => format!("{}; {holders}", describe_freezes(freezes, age)),
    };

    let Place { lock, position, .. } = place;
    let subject = match pool {
        Some(PoolRequest { needed, offered }) => {
            let needed = if needed == 1 { "one".to_owned() } else { needed.to_string() };
            format!("{needed} of {offered} locks: position {position} at {lock}")
        }
        None => format!("{lock}: position {position}"),
    };
    escape_line(&format!("waiting for {subject}{estimate}; {obstacles}"))
}

/// Describes freezes that were reported `age` ago. Their remaining time is reduced by that, so that
/// the displayed end does not move.
fn describe_freezes(freezes: &[Freeze], age: Duration) -> String {
    let mut freezes = freezes.to_vec();
    for freeze in &mut freezes {
        if let Some(left_ms) = &mut freeze.ends_in_ms {
            *left_ms = left_ms.saturating_sub(ms(age));
        }
    }
    format!("frozen: {}", frozen(&freezes, &Clock::local()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(estimate_ms: Option<u64>, owners: &[&str]) -> Place {
        let holder = |owner: &&str| {
            serde_json::json!({ "owner": owner, "mode": "shared", "token": 1, "since": "", "held_ms": 1,
                "remaining_ms": null, "in_session": false })
        };
        let holders: Vec<_> = owners.iter().map(holder).collect();
        let place = serde_json::json!({ "lock": "a", "position": 2, "estimate_ms": estimate_ms,
            "why": { "cause": "held", "text": "in lock-delay", "holders": holders, "ahead": 1,
                "reopens_in_ms": null, "estimate_ms": null } });
        serde_json::from_value(place).expect("the JSON fits the type")
    }

    #[test]
    fn status_line_shows_position_estimate_and_holders() {
        let since = Duration::from_secs(5);
        let line = |place: &Place, since, pool| status_line(place, &[], since, pool);
        let expected = "waiting for a: position 2, about 1 min left; held by ann";
        assert_eq!(line(&place(Some(65_400), &["ann"]), since, None), expected);
        let expected = "waiting for a: position 2, longer than usual; held by ann and 2 more";
        assert_eq!(line(&place(Some(4_000), &["ann", "bob", "eve"]), since, None), expected);
        assert_eq!(
            line(&place(None, &[]), since, None),
            "waiting for a: position 2; in lock-delay"
        );
        let expected = "waiting for one of 4 locks: position 2 at a; held by ann";
        assert_eq!(
            line(&place(None, &["ann"]), since, Some(PoolRequest { needed: 1, offered: 4 })),
            expected
        );
        let mut reserved = place(None, &["ann"]);
        reserved.why.holders[0].metadata.insert("reason".to_owned(), "demo".to_owned());
        assert!(line(&reserved, since, None).ends_with("held by ann: \"demo\""));
        let reversed = line(&place(None, &["\u{202e}nna"]), since, None);
        assert!(reversed.ends_with("held by \\u{202e}nna"), "{reversed}");
    }

    #[test]
    fn pool_rejection_reports_that_no_lock_is_free() {
        let rejected = || {
            let problem = serde_json::json!({ "type": "wait-timeout", "title": "", "status": 409, "detail": "",
                "outcome": "not_done", "lock": "a" });
            ClientError::Refused(serde_json::from_value(problem).expect("the JSON fits"))
        };
        let names = vec!["a".to_owned(), "b".to_owned()];
        let mut request = LockRequest { names, ..LockRequest::default() };
        let text = "timed out waiting for a";
        assert_eq!(request.to_error(rejected()).message, text);
        request.options.any = Some(1);
        let expected = format!("none of the 2 locks is free; {text}");
        assert_eq!(request.to_error(rejected()).message, expected);
    }

    #[test]
    fn held_lock_ranks_further_than_free_lock() {
        let held = place(None, &["ann"]);
        let mut free = Place { position: 1, ..held.clone() };
        free.why.cause = Cause::Queue;
        assert!(distance(&held) > distance(&free));
        let next = Place { position: 1, ..held };
        assert!(distance(&next) > distance(&free), "a held lock is further at the same position");
    }
}
