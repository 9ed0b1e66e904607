//! The delays between the attempts of a request: after failures, and after a rate rejection.

use std::time::Duration;

use hyper::StatusCode;
use tokio::time::{Instant, sleep};

use crate::host::with_host;
use crate::transport::connection::RawResponse;
use crate::transport::nodes::Nodes;
use crate::wire::Problem;

/// Initial backoff between rounds. Doubles up to [`BACKOFF_MAX`], with jitter.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff between rounds.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum `retry_after_ms` that is honoured, so that one faulty response cannot stall a long wait.
/// Nodes send at most a second.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);

/// Returns a random duration between 50 % and 100 % of `delay`, so that clients do not retry in
/// lockstep.
pub(crate) fn jitter(delay: Duration) -> Duration {
    let [random_byte, ..] = with_host(|host| host.random_u128()).to_le_bytes();

    // The byte scales the second half of the delay.
    delay / 2 + delay * u32::from(random_byte) / (2 * 255)
}

/// The exponentially growing delay before the client retries a request after it has failed at all
/// nodes.
#[derive(Debug)]
pub(crate) struct Backoff {
    /// The next delay, before jitter.
    delay: Duration,
    failures: usize,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { delay: BACKOFF_MIN, failures: 0 }
    }

    pub(super) fn jittered_delay(&self) -> Duration {
        jitter(self.delay)
    }

    pub(super) fn double(&mut self) {
        self.delay = BACKOFF_MAX.min(self.delay * 2);
    }

    /// Counts a failure, and sleeps if it completes a round over all nodes. Within a round, the
    /// next node may be healthy, so it is tried immediately.
    pub(crate) async fn after_failure(&mut self, nodes: &Nodes) {
        self.failures += 1;
        let is_round_complete = self.failures.is_multiple_of(nodes.count().max(1));
        if is_round_complete {
            sleep(self.jittered_delay()).await;
            self.double();
        }
    }
}

/// Returns the time after which a request may be retried, if a node has rejected it for the request
/// rate. The header `Retry-After` does not say that, because nodes send it with every 429.
pub(crate) fn retry_after(status: StatusCode, body: &[u8]) -> Option<Duration> {
    if status != StatusCode::TOO_MANY_REQUESTS {
        return None;
    }

    let problem: Problem = serde_json::from_slice(body).ok()?;
    Some(Duration::from_millis(problem.retry_after_ms?).min(RETRY_AFTER_MAX))
}

/// The time for which a request must not be sent again after a rate rejection.
#[derive(Debug)]
pub(super) struct RatePause {
    /// The end of the latest pause; `None` if the request has had no rate rejection.
    pub(super) ends_at: Option<Instant>,
    backoff: Backoff,
}

impl Default for RatePause {
    fn default() -> Self {
        Self { ends_at: None, backoff: Backoff::new() }
    }
}

impl RatePause {
    /// Starts a pause and returns its end, if the response is a rate rejection.
    pub(super) fn start(&mut self, (status, body): &RawResponse) -> Option<Instant> {
        // The node tells all rejected clients when it can serve *one* more request. The growing
        // backoff spreads them out, however many there are.
        let pause = retry_after(*status, body)? + self.backoff.jittered_delay();
        self.backoff.double();

        self.ends_at = Some(Instant::now() + pause);
        self.ends_at
    }
}
