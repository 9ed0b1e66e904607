//! Waiting for locks in `oarlock acquire` and `oarlock run`.
//!
//! While a request is queued, its position is shown on stderr: continuously on a terminal, and
//! periodically in a log. If a signal interrupts the wait, the request is removed from the queue.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use oarlock_client::stream::{Cause, Place};
use oarlock_client::wire::{Freeze, Lease, Leases};
use oarlock_client::{AcquireError, Client, ClientError, HolderClient, Queued, Trust};
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::flags::duration::ms;
use crate::cli::output::escape::escape_line;
use crate::cli::output::rejection::{frozen, held_by};
use crate::cli::output::time_format::{Clock, span};
use crate::cli::{CliError, note};

/// Maximum time spent on cancelling a request after a signal, or on confirming a rejection.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a response after which the client also sends the request to a second node.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Refresh interval of the status line on a terminal.
const TICK: Duration = Duration::from_secs(1);
/// Time that a wait must last before it is logged.
const LOG_AFTER: Duration = Duration::from_secs(5);
/// Minimum interval between log lines when the holders change quickly.
const LOG_EVERY_MIN: Duration = Duration::from_secs(10);
/// Interval between log lines while nothing changes.
const LOG_EVERY: Duration = Duration::from_mins(5);
/// Terminal control sequence that moves to the start of the line and clears it.
const CLEAR: &str = "\r\x1b[2K";

/// How the wait of `oarlock acquire` or `oarlock run` for its locks ended: with a grant, an error
/// or a signal.
pub(crate) enum WaitEnd {
    Granted(Vec<Lease>, Trust),
    Failed(AcquireError),
    /// A signal interrupted the wait. The error states whether the request was cancelled.
    Interrupted(CliError),
}

/// The size of an `--any` request: `needed` locks out of `offered`.
#[derive(Clone, Copy)]
struct PoolRequest {
    needed: u64,
    offered: usize,
}

/// The position of a request in one lock's queue, and the time at which it was received.
struct QueuePosition {
    queued: Queued,
    at: Instant,
}

impl QueuePosition {
    fn line(&self, request: &LockRequest) -> String {
        line(&self.queued.place, self.queued.freezes.as_deref(), self.at.elapsed(), request.pool())
    }
}

/// The latest queue position for each lock name.
type QueuePositions = watch::Sender<BTreeMap<String, QueuePosition>>;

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
    pub(crate) fn to_error(&self, failed: AcquireError) -> CliError {
        let failure = CliError::from(failed);
        match self.pool() {
            Some(PoolRequest { needed, offered })
                if matches!(failure.kind(), Some("lock-held" | "frozen" | "wait-timeout")) =>
            {
                let text = match needed {
                    1 => format!("none of the {offered} locks is free; {}", failure.message),
                    _ => format!(
                        "fewer than {needed} of the {offered} locks are free; {}",
                        failure.message
                    ),
                };
                failure.with_message(text)
            }
            _ => failure,
        }
    }

    /// Selects the queue position to display: the furthest from a grant if all locks are needed,
    /// and the nearest for a pool.
    fn place<'a>(&self, places: &'a BTreeMap<String, QueuePosition>) -> Option<&'a QueuePosition> {
        let distance = |place: &&QueuePosition| distance(&place.queued.place);
        match self.pool() {
            Some(_) => places.values().min_by_key(distance),
            None => places.values().max_by_key(distance),
        }
    }

    /// Returns true if freezes block so many locks that the request cannot be granted.
    fn is_frozen(&self, places: &BTreeMap<String, QueuePosition>) -> bool {
        // `--under` bypasses one freeze. Events do not contain the lease ids that would say which.
        let bypassed = usize::from(self.options.under.is_some());
        let is_blocked = |place: &&QueuePosition| {
            place.queued.freezes.as_ref().is_some_and(|freezes| freezes.len() > bypassed)
        };
        let blocked = places.values().filter(is_blocked).count() as u64;
        let spare = self.pool().map_or(0, |it| (it.offered as u64).saturating_sub(it.needed));
        self.options.override_reason.is_none() && blocked > spare
    }

    /// Returns a copy of the request that waits for at least 1 ms.
    ///
    /// The cluster records the id of a waiting request for deduplication, so a delayed duplicate
    /// cannot acquire the lock afterwards.
    fn deduplicated(&self) -> Self {
        Self { wait_ms: Some(self.wait_ms.unwrap_or_default().max(1)), ..self.clone() }
    }

    async fn send(
        &self,
        client: &Client,
        places: &QueuePositions,
    ) -> Result<(Vec<Lease>, Trust), AcquireError> {
        let on_queued = |queued| record_position(places, queued);
        let (granted, trust) = client.acquire_locks(self.to_acquire(), on_queued).await?;
        Ok((granted.leases, trust))
    }
}

fn record_position(places: &QueuePositions, queued: Queued) {
    let name = queued.place.lock.clone();
    let at = Instant::now();
    places.send_modify(|places| drop(places.insert(name, QueuePosition { queued, at })));
}

/// Acquires persistent locks for a named holder, showing the queue position while it waits.
pub(crate) async fn acquire_persistent(
    holder: &HolderClient,
    request: &LockRequest,
) -> Result<Leases, AcquireError> {
    let places = QueuePositions::default();
    let requests =
        holder.acquire_locks(request.to_acquire(), |queued| record_position(&places, queued));
    let response = tokio::select! {
        response = requests => response,
        never = report(&places, request) => match never {},
    };
    clear(&places);
    response.map(|(granted, _)| granted)
}

/// Shows the queue position until the future is dropped.
async fn report(places: &QueuePositions, request: &LockRequest) -> Infallible {
    if is_terminal() {
        show(places.subscribe(), request).await
    } else if request.wait_ms > Some(0) {
        log(places.subscribe(), request).await
    } else {
        std::future::pending().await
    }
}

/// Acquires locks, showing the queue position while it waits.
///
/// When `interrupted` completes, with or without a signal, the request is cancelled, so that the
/// next waiter does not have to wait for its grace period. The request must have a request id;
/// `is_new` means that no other command uses that id. `on_queued` is called whenever the queue
/// position changes, with whether a freeze blocks the request.
pub(crate) async fn acquire(
    client: &Client,
    request: &LockRequest,
    is_new: bool,
    on_queued: impl Fn(bool),
    interrupted: impl Future<Output = Option<Signal>>,
) -> WaitEnd {
    let places = QueuePositions::default();
    let started_at = Instant::now();
    let deduplicated = is_new.then(|| request.deduplicated());
    let last = deduplicated.as_ref().unwrap_or(request);
    let reporting_places = async {
        let mut changes = places.subscribe();
        while changes.changed().await.is_ok() {
            on_queued(request.is_frozen(&changes.borrow_and_update()));
        }
        std::future::pending::<Infallible>().await
    };
    let signal = tokio::select! {
        biased;
        signal = interrupted => signal,
        never = reporting_places => match never {},
        response = request.send(client, &places) => {
            clear(&places);
            return match response {
                Ok((leases, trust)) => WaitEnd::Granted(leases, trust),
                Err(failed) if is_held(&failed) && started_at.elapsed() > HEDGE_DELAY => {
                    confirm_rejection(client, last, &places, failed).await
                }
                Err(failed) => WaitEnd::Failed(failed),
            };
        }
        never = report(&places, request) => match never {},
    };
    clear(&places);
    let left = timeout(CANCEL_TIMEOUT, cancel(client, last, &places)).await;
    let text = match left {
        Ok(true) => "interrupted; the request was canceled".to_owned(),
        Ok(false) | Err(_) => format!(
            "interrupted, but no node confirmed that the request was canceled; check {} with \
             `oarlock inspect`",
            request.names.join(", ")
        ),
    };
    let failure = CliError::interrupted(text);
    WaitEnd::Interrupted(match signal {
        Some(signal) => failure.by_signal(signal),
        None => failure,
    })
}

fn is_held(failed: &AcquireError) -> bool {
    matches!(&failed.error, ClientError::Refused(it) if ["lock-held", "frozen"].contains(&it.kind.as_str()))
}

/// Retries a rejected request once to obtain a final result.
///
/// A slow request is hedged across nodes. One copy can be rejected because the lock is held, and
/// another copy can be granted a moment later, after the holder has released it.
async fn confirm_rejection(
    client: &Client,
    request: &LockRequest,
    places: &QueuePositions,
    rejected: AcquireError,
) -> WaitEnd {
    match timeout(CANCEL_TIMEOUT, request.send(client, places)).await {
        Ok(Ok((leases, trust))) => WaitEnd::Granted(leases, trust),
        Ok(Err(AcquireError { error: ClientError::Refused(it), .. })) if it.status != 429 => {
            WaitEnd::Failed(rejected)
        }
        Ok(Err(_)) | Err(_) => {
            let why =
                "the lock was held, but one node did not respond and may still grant this request";
            WaitEnd::Failed(ClientError::Unknown(why.to_owned()).into())
        }
    }
}

/// Removes the request from its queues and releases any locks that were granted in the meantime.
/// Returns true if the cluster confirmed all of it.
async fn cancel(client: &Client, request: &LockRequest, places: &QueuePositions) -> bool {
    let mut known = places.subscribe();
    let count = request.names.len();
    if known.borrow().len() < count {
        // Not all lease ids are known yet. A retry with the same request id returns those of the
        // original request.
        tokio::select! {
            response = request.send(client, places) => return match response {
                Ok((leases, _)) => {
                    release(client, leases.into_iter().map(|lease| lease.lease_id)).await
                }
                Err(failed) => matches!(failed.error, ClientError::Refused(_)),
            },
            _ = known.wait_for(|places| places.len() >= count) => {}
        }
    }
    let lease_ids: Option<Vec<String>> =
        known.borrow().values().map(|place| place.queued.lease_id.clone()).collect();
    match lease_ids {
        Some(lease_ids) => release(client, lease_ids).await,
        // Nodes of the first release do not send lease ids.
        None => false,
    }
}

async fn release(client: &Client, lease_ids: impl IntoIterator<Item = String>) -> bool {
    let mut all = true;
    for lease_id in lease_ids {
        let released = client.release(&lease_id).await;
        // A rejection means that the lease has already ended.
        all &= matches!(released, Ok(_) | Err(ClientError::Refused(_)));
    }
    all
}

fn is_terminal() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn write(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}

fn clear(places: &QueuePositions) {
    if !places.borrow().is_empty() {
        clear_line();
    }
}

/// Clears the status line on the terminal.
pub(crate) fn clear_line() {
    if is_terminal() {
        write(CLEAR);
    }
}

/// Keeps the status line on the terminal up to date.
async fn show(
    mut places: watch::Receiver<BTreeMap<String, QueuePosition>>,
    request: &LockRequest,
) -> Infallible {
    let mut shown = String::new();
    loop {
        let place = request.place(&places.borrow_and_update()).map(|place| place.line(request));
        if let Some(line) = place.filter(|line| *line != shown) {
            // Wrapping is disabled, because a line that wraps cannot be cleared.
            write(&format!("{CLEAR}\x1b[?7l{line}\x1b[?7h"));
            shown = line;
        }
        tokio::select! {
            changed = places.changed() => if changed.is_err() { return std::future::pending().await },
            () = sleep(TICK) => {}
        }
    }
}

/// Returns a sort key for how far a request is from a grant. A lock that is held or in its
/// lock-delay ranks as further away than any free lock.
fn distance(place: &Place) -> (bool, u64) {
    (matches!(place.why.cause, Cause::Held | Cause::LockDelay), place.position)
}

/// Logs what a long wait is blocked on: after [`LONG`], whenever the holders change, and every
/// [`LOG_EVERY`].
async fn log(
    mut places: watch::Receiver<BTreeMap<String, QueuePosition>>,
    request: &LockRequest,
) -> Infallible {
    sleep(LOG_AFTER).await;
    loop {
        let holders = |places: &BTreeMap<String, QueuePosition>| {
            request.place(places).map(|it| blocking_tokens(&it.queued))
        };
        let (text, logged) = {
            let places = places.borrow_and_update();
            let line = request.place(&places).map(|it| it.line(request));
            let no_response =
                || format!("waiting for {}: no node has responded yet", request.names.join(", "));
            (line.unwrap_or_else(no_response), holders(&places))
        };
        let next = Instant::now() + LOG_EVERY;
        note(&format!("oarlock: {text}"));
        sleep(LOG_EVERY_MIN).await;
        tokio::select! {
            _ = places.wait_for(|places| holders(places) != logged) => {}
            () = sleep_until(next) => {}
        }
    }
}

/// Returns the fencing tokens of a lock's holders and freezes.
fn blocking_tokens(queued: &Queued) -> Vec<u64> {
    let holders = queued.place.why.holders.iter().map(|holder| holder.token);
    holders.chain(queued.freezes.iter().flatten().map(|freeze| freeze.token)).collect()
}

/// Formats the status line: queue position, estimated wait, and current holder.
fn line(
    place: &Place,
    freezes: Option<&[Freeze]>,
    since: Duration,
    pool: Option<PoolRequest>,
) -> String {
    let estimate = place.estimate_ms.map(|ms| Duration::from_millis(ms).saturating_sub(since));
    let held = held_by(&place.why.holders);
    let left = match estimate {
        Some(Duration::ZERO) if held.is_some() => ", longer than usual".to_owned(),
        None | Some(Duration::ZERO) => String::new(),
        Some(left) => format!(", about {} left", span(Duration::from_secs(left.as_secs().max(1)))),
    };
    let frozen = |freezes: &[Freeze]| {
        let mut freezes = freezes.to_vec();
        for left_ms in freezes.iter_mut().filter_map(|freeze| freeze.ends_in_ms.as_mut()) {
            *left_ms = left_ms.saturating_sub(ms(since));
        }
        format!("frozen: {}", frozen(&freezes, &Clock::local()))
    };
    let why = match (freezes, held) {
        // Earlier releases report freezes only in this text.
        (None, _) | (Some([]), None) => place.why.text.clone(),
        (Some([]), Some(held)) => held,
        (Some(freezes), None) => frozen(freezes),
        (Some(freezes), Some(held)) => format!("{}; {held}", frozen(freezes)),
    };
    let lock = &place.lock;
    let position = place.position;
    let text = match pool {
        Some(PoolRequest { needed, offered }) => {
            let needed = if needed == 1 { "one".to_owned() } else { needed.to_string() };
            format!(
                "waiting for {needed} of {offered} locks: position {position} at {lock}{left}; {why}"
            )
        }
        None => format!("waiting for {lock}: position {position}{left}; {why}"),
    };
    escape_line(&text)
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
        serde_json::from_value(place).expect("a place")
    }

    #[test]
    fn status_line_shows_position_estimate_and_holders() {
        let since = Duration::from_secs(5);
        let line = |place: &Place, since, pool| line(place, Some(&[]), since, pool);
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
            ClientError::Refused(serde_json::from_value(problem).expect("a problem")).into()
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
        assert!(distance(&next) > distance(&free), "as far in its queue, and not free");
    }
}
