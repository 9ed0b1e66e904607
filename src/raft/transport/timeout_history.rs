//! Detects a link on which connections open, but then carry no requests.
//!
//! With a wrong MTU, each handshake succeeds, and the first large request blocks the connection until
//! it times out. A follower with such a link to its leader must not be ready.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use crate::clock;

/// A link is unfit for forwarding while two of its connections have timed out within this time.
const REPEATED_TIMEOUT_WINDOW: Duration = Duration::from_secs(10);

/// The last two times at which an open connection has timed out, the earlier one first.
#[derive(Default)]
pub(super) struct TimeoutHistory([Option<Instant>; 2]);

impl TimeoutHistory {
    /// Records the error that has ended an open connection.
    pub(super) fn record_failure(&mut self, error: &io::Error) {
        if error.kind() == io::ErrorKind::TimedOut {
            self.0 = [self.0[1], Some(clock::now())];
        }
    }

    pub(super) fn keeps_timing_out(&self) -> bool {
        let [earlier, _] = self.0;
        earlier
            .is_some_and(|at| clock::now().saturating_duration_since(at) < REPEATED_TIMEOUT_WINDOW)
    }
}
