//! P7 and P9 (reported as `calls`): one call of the Rust client takes effect at most once, however
//! often the client retries it, and never if it has failed as not applied.
//!
//! The exception is a late grant. The client releases it and acquires again, at the latest when the
//! release has timed out. That release may take effect after the new request, or never.

use std::time::Duration;

use oarlock_core::command::Operation;
use oarlock_core::outcome::{Outcome, Rejection};

use super::UserOracle;
use super::leftovers::FINISHED_MS;
use crate::invariants::Entry;

impl UserOracle {
    /// Records the timeout of the client of a job.
    pub(crate) fn record_timeout(&mut self, owner: &str, timeout: Duration) {
        self.timeouts_ms.insert(owner.to_owned(), timeout.as_millis() as u64);
    }

    /// A grant of the job from before this time may be a late one, whose release has timed out.
    pub(super) fn one_timeout_ago(&self, owner: &str) -> u64 {
        self.timeouts_ms
            .get(owner)
            .map_or(0, |timeout_ms| self.now.ms().saturating_sub(*timeout_ms))
    }

    /// Records that the acquire of a job has failed as not applied.
    pub(crate) fn record_rejected_job(&mut self, owner: &str) {
        self.check_finished(owner);
        self.rejected_jobs.insert(owner.to_owned(), self.now.ms());
    }

    /// Records that the force release with this unique reason has failed as not applied.
    pub(crate) fn record_rejected_force_release(&mut self, reason: &str) {
        if !self.used_reasons.insert(reason.to_owned()) {
            self.report(format!("calls: {reason} is in the log, but has failed as not applied"));
        }
    }

    /// Checks a client that the log has just queued or granted a lock. Each job has its own owner.
    pub(super) fn check_single_lease(&self, lock: &str, owner: &str) -> Result<(), String> {
        // A call that has returned a grant makes no further attempt.
        let has_returned = self.beliefs.keys().any(|id| self.holds[*id].holder == owner);
        let granted_since = if has_returned { 0 } else { self.one_timeout_ago(owner) };
        if owner.starts_with("job-") && self.holds.count_leases(lock, owner, granted_since) > 1 {
            return Err(format!("calls: {owner} has two leases of {lock}"));
        }
        Ok(())
    }

    pub(super) fn check_commands(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for (_, operation, outcome) in entry.operations() {
            match (operation, outcome) {
                (Operation::ForceRelease { reason, .. }, _)
                    if reason.as_str().starts_with("call-")
                        && !self.used_reasons.insert(reason.as_str().to_owned()) =>
                {
                    return Err(format!(
                        "calls: {reason:?} is applied again, or after its failure"
                    ));
                }
                // The log does not remember this rejection, so a free lock would have been granted.
                (Operation::Acquire(acquire), Outcome::Rejected(Rejection::LockHeld(_))) => {
                    let owner = acquire.owner.as_str();
                    let rejected_at = self.rejected_jobs.get(owner);
                    if rejected_at.is_some_and(|at| entry.at_ms < at + FINISHED_MS) {
                        return Err(format!(
                            "calls: {owner} competes for a lock after its rejection"
                        ));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
