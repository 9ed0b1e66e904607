//! Limits the requests and connections of one client, separately for each kind of traffic.
//!
//! Without limits, a burst of acquires would use up the process's file descriptors, and renewals
//! could no longer connect. Each [`Lane`] therefore has its own budgets:
//!
//! - concurrent requests per client; further requests wait before their first attempt;
//! - connections per endpoint for first attempts;
//! - connections per endpoint for hedged attempts. Dead pooled connections can occupy the whole
//!   budget of first attempts, so the retries that replace them must not depend on it.
//!
//! `transport::wait_budget` limits the connections on which acquires wait, for the whole process.

use std::time::Duration;

use hyper::Method;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use crate::transport::connection::{AttemptError, SendState};

/// Concurrent requests per lane. A node serves this many at a time on a multiplexed connection.
const REQUESTS_MAX: usize = 256;
/// Connections per endpoint and lane for first attempts.
const FIRST_ATTEMPTS_MAX: usize = 24;
/// Connections per endpoint and lane for hedged attempts.
pub(super) const HEDGED_ATTEMPTS_MAX: usize = 8;
/// Cancelled acquires that are cleaned up concurrently. Each needs a connection for a moment.
const CLEANUPS_MAX: usize = 32;
/// Number of hedging delays after which a hedged attempt yields its connection to a queued one.
const YIELD_AFTER_DELAYS: u32 = 4;

/// A kind of traffic with budgets of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Renewals, releases and failure reports.
    Holding,
    /// Acquires that wait in the cluster's queue.
    Waiting,
    /// All other requests.
    Ordinary,
}

impl Lane {
    /// The lane of a request that does not wait.
    pub(crate) fn of(method: &Method, path: &str) -> Self {
        if path == "/v1/failures" {
            return Self::Holding;
        }

        let is_about_lease = ["/v1/leases/", "/v1/sessions/", "/v1/holders/", "/v1/kept/"]
            .iter()
            .any(|prefix| path.starts_with(prefix));
        let renews_or_releases =
            *method == Method::DELETE || path.ends_with("/renew") || path.ends_with("/release");
        if is_about_lease && renews_or_releases { Self::Holding } else { Self::Ordinary }
    }
}

/// The request budgets of a client.
pub(crate) struct RequestBudget {
    holding: Semaphore,
    ordinary: Semaphore,
    pub(crate) cleanups: Semaphore,
}

impl RequestBudget {
    pub(crate) fn new() -> Self {
        Self {
            holding: Semaphore::new(REQUESTS_MAX),
            ordinary: Semaphore::new(REQUESTS_MAX),
            cleanups: Semaphore::new(CLEANUPS_MAX),
        }
    }

    /// Waits until a request may start. The request counts against its lane until the permit is
    /// dropped.
    pub(crate) async fn wait_for_permit(
        &self,
        lane: Lane,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, String> {
        let budget = if lane == Lane::Holding { &self.holding } else { &self.ordinary };

        // The semaphore is never closed, so only the deadline can fail this.
        match timeout_at(deadline, budget.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(format!(
                "the request was not sent, because {REQUESTS_MAX} earlier requests of this client \
                 were still in progress"
            )),
        }
    }
}

/// The connection budgets of one endpoint, indexed by lane.
pub(crate) struct ConnectionBudget {
    first: [Semaphore; 3],
    hedged: [Semaphore; 3],
}

impl ConnectionBudget {
    pub(crate) fn new() -> Self {
        // A waiting acquire already has a connection from the process-wide budget.
        let first = [FIRST_ATTEMPTS_MAX, Semaphore::MAX_PERMITS, FIRST_ATTEMPTS_MAX];
        Self {
            first: first.map(Semaphore::new),
            hedged: [HEDGED_ATTEMPTS_MAX; 3].map(Semaphore::new),
        }
    }

    /// Runs an attempt once its lane, a kind of traffic such as renewals, has a connection to
    /// spare. `hedge_delay` is `None` for a first attempt, and `Some` for a hedged one, which runs
    /// alongside an unanswered first attempt.
    pub(crate) async fn run<T>(
        &self,
        lane: Lane,
        hedge_delay: Option<Duration>,
        send_state: &SendState,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        // Dead connections can fill the budget of first attempts, so hedged ones have their own.
        let budgets = if hedge_delay.is_some() { &self.hedged } else { &self.first };
        let budget = &budgets[lane as usize];
        let _permit_guard = budget.acquire().await;

        // A slow hedged attempt gives up while the budget is exhausted. Behind a load balancer,
        // attempts at one hung node could otherwise fill it. A first attempt never gives up.
        let evicted = async {
            let Some(hedge_delay) = hedge_delay else { return std::future::pending().await };
            loop {
                sleep(hedge_delay * YIELD_AFTER_DELAYS).await;
                if budget.available_permits() == 0 {
                    // An attempt that still waits for a DNS lookup or a connection has no effect.
                    let reason = "no response in time".into();
                    if !send_state.was_sent() {
                        return Err(AttemptError::NotApplied(reason));
                    }
                    return Err(AttemptError::Ambiguous(reason));
                }
            }
        };

        tokio::select! {
            biased;
            result = attempt => result,
            failure = evicted => failure,
        }
    }
}
