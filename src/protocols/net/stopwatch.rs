//! Measures how long a step takes, for the adapters, which read no clock themselves.

use std::time::Duration;

use tokio::time::Instant;

/// Awaits `step`, and returns its output and its duration.
pub(crate) async fn timed<T>(step: impl Future<Output = T>) -> (T, Duration) {
    let started_at = Instant::now();
    let output = step.await;
    (output, Instant::now() - started_at)
}
