//! Retries a request on which the protection of a lock depends, for as long as its lease lasts.

use std::time::Duration;

use oarlock_client::{ClientError, LockGuard};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::cli::run::log_line;
use crate::cli::run::setup::interruption;
use crate::cli::run::supervise::lock_names;
use crate::cli::run::terminal::Terminal;
use crate::cli::signals::Signals;

/// Time between two attempts, each of which the client retries until its own deadline.
const BACKOFF: Duration = Duration::from_millis(500);

/// Retries requests after the command has exited, until a termination signal arrives.
pub(super) struct Retrier<'a> {
    signals: &'a mut Signals,
    terminal: Option<&'a Terminal>,
    /// The signal that has ended the retries.
    pub(super) signal: Option<Signal>,
    is_retry_reported: bool,
}

impl<'a> Retrier<'a> {
    pub(super) fn new(signals: &'a mut Signals, terminal: Option<&'a Terminal>) -> Self {
        Self { signals, terminal, signal: None, is_retry_reported: false }
    }

    /// Sends an idempotent request until it succeeds or fails permanently, or the lease is about to
    /// expire. The guard renews the lease meanwhile.
    ///
    /// A signal never cancels an attempt. Some CI systems signal the command first, so the signal
    /// for this process can arrive during the first attempt.
    pub(super) async fn retry<T>(
        &mut self,
        lock: &LockGuard,
        send: impl AsyncFn() -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        loop {
            let error = match send().await {
                Err(error) if is_temporary(&error) => error,
                result => return result,
            };

            // After a signal, the process must exit soon. Without time for a pause, the lease would
            // expire before the next attempt. A lease without expiry (`None`) would not bound the
            // retries, so it gets none.
            let has_time_left = lock.trust().left().is_some_and(|left| left > BACKOFF);
            if self.signal.is_some() || !has_time_left {
                return Err(error);
            }

            if !self.is_retry_reported {
                self.is_retry_reported = true;
                let names = lock_names(lock);
                log_line(&format!("{names}: holding the lock and retrying: {error}"));
            }
            let is_interrupted = !self.pause().await;
            if is_interrupted {
                return Err(error);
            }
        }
    }

    /// Waits between two attempts. Returns false if a termination signal has arrived.
    async fn pause(&mut self) -> bool {
        if self.signal.is_none() {
            tokio::select! {
                () = sleep(BACKOFF) => {}
                signal = interruption(self.signals, self.terminal) => self.signal = Some(signal),
            }
        }
        self.signal.is_none()
    }
}

/// Whether a later attempt may succeed.
fn is_temporary(error: &ClientError) -> bool {
    match error {
        // A quota may have room later.
        ClientError::Refused(problem) => matches!(problem.status, 408 | 429),
        // The lease is still renewed with an expired ID token, and by a cluster whose level is too
        // low for the request, so the retries would never end.
        ClientError::Unreachable(_) => !error.is_id_token_expired() && !error.may_be_unsupported(),
        ClientError::Unknown(_) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use oarlock_client::{Cause, Reason};

    use super::*;

    #[test]
    fn request_above_feature_level_of_cluster_is_not_retried() {
        assert!(is_temporary(&ClientError::Unreachable("connection refused".into())));
        let reason = Reason::new(Cause::NotUpgraded, "level 7");
        assert!(!is_temporary(&ClientError::Unreachable(reason)));
    }
}
