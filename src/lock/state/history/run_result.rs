//! Tells from a grant how the work under it has ended.

use super::PastGrant;
use crate::types::command::{Failure, KEPT_KEY, RESULT_KEY};
use crate::types::outcome::EndReason;

/// How a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunResult {
    /// The client released the lock, and reported no failure. Only this counts as a success.
    Released,
    /// The client reported that its work has failed.
    Failed,
    /// The client reported that its work was interrupted.
    Stopped,
    /// The client stopped renewing, or reached its maximum hold time.
    Expired,
    /// An operator force-released the lock.
    Forced,
    /// Another lease continued under the lock, so the work is not known to be complete.
    HandedOver,
}

impl RunResult {
    /// Returns the name that the API and the metrics use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Released => "released",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
            Self::Expired => "expired",
            Self::Forced => "forced",
            Self::HandedOver => "handed-over",
        }
    }

    /// Whether the work has failed or was cut off.
    pub fn is_failure(self) -> bool {
        !matches!(self, Self::Released | Self::HandedOver)
    }
}

impl PastGrant {
    /// Returns the wall-clock time of the end, or of the start if the grant is still held.
    pub(crate) fn run_wall_ms(&self) -> u64 {
        self.end.as_ref().map_or(self.granted_wall_ms, |end| end.wall_ms)
    }

    /// The archive keeps the last success of each lock. Changing which grants succeed therefore needs
    /// a feature level.
    pub(crate) fn is_success(&self) -> bool {
        self.result() == RunResult::Released
    }

    /// Classifies a grant whose work is over. A result that a failure report has stored in the
    /// metadata takes precedence over the way in which the grant ended.
    pub(crate) fn result(&self) -> RunResult {
        match self.metadata.get(RESULT_KEY) {
            Some(result) if result == Failure::Stopped.as_str() => return RunResult::Stopped,
            Some(_) => return RunResult::Failed,
            None => {}
        }

        // A grant that is still held counts as a run only if its work has failed. A lock that was kept
        // after a failure counts as failed, however it ended later. A client of release 0.3.0 marks it
        // with `KEPT_KEY` alone.
        let is_kept = self.metadata.get(KEPT_KEY).is_some();
        let Some(end) = self.end.as_ref().filter(|_| !is_kept) else { return RunResult::Failed };
        match end.end_reason {
            // A release has a reason if the result of a failure report did not fit into the metadata,
            // or if it has ended a command that was still running.
            EndReason::Released if end.reason.is_some() => RunResult::Failed,
            EndReason::Released | EndReason::SessionClosed => RunResult::Released,
            EndReason::Failed => RunResult::Failed,
            EndReason::Forced => RunResult::Forced,
            EndReason::HandedOver | EndReason::Overwritten => RunResult::HandedOver,
            EndReason::Expired
            | EndReason::SessionExpired
            | EndReason::Abandoned
            | EndReason::WaitTimeout
            | EndReason::Superseded => RunResult::Expired,
        }
    }
}
