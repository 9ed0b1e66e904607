//! Closed-loop background clients, for measuring gaps in availability.
//!
//! The clients also check safety as they go. They fail if a request fails despite retries, if a
//! token is granted twice or is not higher than all tokens received before its request, or if two of
//! them hold the same lock.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::{AcquireRequest, TtlMs};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::open_loop::client;

/// How many of the clients compete for one lock, so that some always wait in its queue.
const CONTENDING_CLIENTS: u64 = 4;
/// How long a client waits for the contended lock.
const WAIT_MS: u64 = 30_000;
/// How long a client holds the contended lock, so that a second holder would overlap with it.
const HOLD_TIME: Duration = Duration::from_millis(1);

/// Clients that each acquire and release a lock as fast as possible, and record the time of each
/// grant.
pub(crate) struct ClosedLoopClients {
    common: Arc<SharedState>,
    clients: JoinSet<Result<Vec<Instant>, String>>,
}

/// The stop flag and the safety checks that all closed-loop clients share.
#[derive(Default)]
struct SharedState {
    stop: AtomicBool,
    /// The tokens that the clients have received.
    tokens: Mutex<BTreeSet<u64>>,
    /// Whether a client currently holds the contended lock.
    inside: AtomicBool,
}

impl ClosedLoopClients {
    /// Starts the clients. Apart from the contending ones, each has a dedicated lock.
    pub(crate) fn start(endpoints: &[String], clients: u64) -> Self {
        let common = Arc::new(SharedState::default());
        let mut set = JoinSet::new();
        for number in 0..clients {
            let (shares, common) = (number < CONTENDING_CLIENTS, Arc::clone(&common));
            set.spawn(work(client(endpoints, number), number, shares, common));
        }
        Self { common, clients: set }
    }

    /// Stops the clients and returns the sorted times of all grants. Fails if any client failed.
    pub(crate) async fn stop(mut self) -> Result<Vec<Instant>, String> {
        self.common.stop.store(true, Ordering::SeqCst);
        let mut grants = Vec::new();
        while let Some(ended) = self.clients.join_next().await {
            grants.extend(ended.map_err(|error| format!("a client failed: {error}"))??);
        }
        grants.sort_unstable();
        Ok(grants)
    }
}

/// Acquires and releases in a loop. If a response is lost, the client library retries with the same
/// request id.
async fn work(
    client: Client,
    number: u64,
    shares: bool,
    common: Arc<SharedState>,
) -> Result<Vec<Instant>, String> {
    let mut grants = Vec::new();
    let name = if shares { "load/turns".to_owned() } else { format!("load/{number}") };
    while !common.stop.load(Ordering::SeqCst) {
        let request = AcquireRequest {
            owner: Some(format!("load-{number}")),
            ttl_ms: TtlMs::Ms(60_000),
            wait_ms: shares.then_some(WAIT_MS),
            ..AcquireRequest::default()
        };
        let before = common.tokens().last().copied().unwrap_or(0);
        let taken = client.acquire(&name, request).await;
        let (lease, _) = taken.map_err(|error| format!("an acquire failed: {error}"))?;
        grants.push(Instant::now());
        common.granted(before, lease.token, shares)?;
        if shares {
            sleep(HOLD_TIME).await;
            common.inside.store(false, Ordering::SeqCst);
        }
        let released = client.release(&lease.lease_id).await;
        released.map_err(|error| format!("a release failed: {error}"))?;
    }
    Ok(grants)
}

impl SharedState {
    fn tokens(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a new grant. `before` is the highest token that had been received before its request.
    fn granted(&self, before: u64, token: u64, shares: bool) -> Result<(), String> {
        if token <= before {
            return Err(format!("token {token} was granted after {before}"));
        }
        if !self.tokens().insert(token) {
            return Err(format!("token {token} was granted twice"));
        }
        if shares && self.inside.swap(true, Ordering::SeqCst) {
            return Err(format!("token {token} was granted while another held the lock"));
        }
        Ok(())
    }
}

/// The longest time without a grant between `from` and `to`. `grants` must be sorted.
pub(crate) fn longest_gap(grants: &[Instant], from: Instant, to: Instant) -> Duration {
    let first = grants.partition_point(|at| *at < from);
    let inside = grants[first..].iter().take_while(|at| **at <= to);
    let (mut before, mut longest) = (from, Duration::ZERO);
    for at in inside.chain([&to]) {
        longest = longest.max(at.saturating_duration_since(before));
        before = *at;
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_includes_interval_boundaries() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let grants = [at(10), at(100), at(150), at(500), at(900)];
        let gap = |from, to| longest_gap(&grants, at(from), at(to)).as_millis();
        assert_eq!(gap(0, 1_000), 400);
        assert_eq!(gap(100, 160), 50);
        assert_eq!(gap(600, 800), 200, "nothing at all");
        assert_eq!(gap(0, 120), 90);
    }

    #[test]
    fn stale_token_repeated_token_and_second_holder_are_detected() {
        let common = SharedState::default();
        assert_eq!(common.granted(0, 7, false), Ok(()));
        assert_eq!(common.granted(3, 5, false), Ok(()), "5 was not told of when it was asked for");
        assert!(common.granted(7, 6, false).is_err(), "a stale token");
        assert!(common.granted(3, 5, false).is_err(), "the same token for concurrent requests");
        assert_eq!(common.granted(7, 8, true), Ok(()));
        assert!(common.granted(8, 9, true).is_err(), "two in one lock");
    }
}
