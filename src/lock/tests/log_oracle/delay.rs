//! P10: after a holder expired, was force-released or reported that its work was stopped, the lock
//! is not granted for the requested lock-delay. After an early release, it is not granted for the
//! rest of the minimum hold time. Only a force release can shorten either.

use oarlock_core::command::{Failure, ForceTarget, Mode, Operation};
use oarlock_core::ids::{LockName, Reason};
use oarlock_core::outcome::{EndReason, Grant, LeaseEnd, Outcome};
use oarlock_core::time::LeaseTime;

use super::{Held, Kind, LogOracle, Operations};

const LOST: &str = "a lock closed after its holder was lost";
const STOPPED: &str = "a lock closed after its work was stopped";
const RELEASED_EARLY: &str = "a lock closed for its minimum hold time";

impl LogOracle {
    pub(super) fn check_not_closed(&self, grant: &Grant) -> Result<(), String> {
        match self.closed.get(&grant.name) {
            Some(until) if grant.granted_at < *until => Err(format!(
                "delay: {} is closed until {until:?}, and granted: {grant:?}",
                grant.name
            )),
            _ => Ok(()),
        }
    }

    /// Records for how long the end of a grant closes its lock.
    pub(super) fn record_closing(
        &mut self,
        held: &Held,
        ended: &LeaseEnd,
        reason: Option<&Reason>,
        operations: &Operations<'_>,
    ) {
        let is_claimed = self.claimed.contains(&ended.lease_id);
        // A request for any of several locks can get one under the lease id of another claim.
        let claim = held.request.claims.iter().find(|claim| claim.name == ended.name);
        let delay_end = claim.map(|claim| ended.ended_at.plus_ms(claim.lock_delay.ms()));
        match ended.end_reason {
            EndReason::Expired | EndReason::SessionExpired if is_claimed => {
                self.close(ended, delay_end, LOST);
            }
            EndReason::Forced => self.close(ended, forced_until(held, ended, operations), LOST),
            EndReason::Released if was_stopped(ended, reason, operations) => {
                self.close(ended, delay_end, STOPPED);
            }
            _ => {}
        }

        // In the other modes, a placeholder holds the lock for the rest of the minimum hold time.
        let is_voluntary =
            matches!(ended.end_reason, EndReason::Released | EndReason::SessionClosed);
        if is_voluntary && is_claimed && held.grant.mode == Mode::Exclusive {
            self.close(ended, held.min_hold_end, RELEASED_EARLY);
        }
    }

    fn close(&mut self, ended: &LeaseEnd, until: Option<LeaseTime>, situation: &'static str) {
        // A freeze has no lock-delay.
        if let Some(until) = until
            && until > ended.ended_at
            && ended.name.frozen().is_none()
        {
            self.reached.push(situation);
            let closed = self.closed.entry(ended.name.clone()).or_default();
            *closed = until.max(*closed);
        }
    }

    /// Records a `Reopened` event. Without a force release, the lock must not reopen early.
    pub(super) fn record_reopening(&mut self, lock: &LockName, operations: &Operations<'_>) {
        if operations.iter().any(|(.., outcome)| matches!(outcome, Outcome::ForceReleased(_))) {
            self.closed.remove(lock);
        }
    }

    /// A force release of all holders, or one that finds no holder, can replace the running
    /// lock-delay with its own. No event reports that.
    pub(super) fn record_replaced_delays(&mut self, operations: &Operations<'_>) {
        for (at, operation, outcome) in operations {
            if let Operation::ForceRelease { name, target, lock_delay: Some(delay), .. } = operation
                && let Outcome::ForceReleased(ended) = outcome
                && (*target == ForceTarget::All || ended.is_empty())
                && let Some(until) = self.closed.get_mut(name)
            {
                *until = at.plus_ms(delay.ms()).min(*until);
            }
        }
    }
}

/// Returns the time until which a force release closes the lock of a grant that it has ended.
fn forced_until(held: &Held, ended: &LeaseEnd, operations: &Operations<'_>) -> Option<LeaseTime> {
    for (_, operation, outcome) in operations {
        if let Operation::ForceRelease { lock_delay, .. } = operation
            && let Outcome::ForceReleased(revoked) = outcome
            && revoked.iter().any(|end| end.token == ended.token)
        {
            // By default, the lock stays closed for the rest of the TTL. A write can shorten the
            // TTL of a put without an event.
            let has_ttl = held.grant.ttl_ms.is_some() && !matches!(held.request.kind, Kind::Put(_));
            return match lock_delay {
                Some(delay) => Some(ended.ended_at.plus_ms(delay.ms())),
                None => held.grant.deadline.filter(|_| has_ttl),
            };
        }
    }
    None
}

/// Whether a report of stopped work has released the lease. The reason distinguishes that from a
/// plain release in the same entry.
fn was_stopped(ended: &LeaseEnd, reason: Option<&Reason>, operations: &Operations<'_>) -> bool {
    operations.iter().any(|(_, operation, _)| {
        let Operation::ReportFailure(report) = operation else { return false };
        report.failure == Failure::Stopped
            && report.lease_ids.contains(&ended.lease_id)
            && reason == Some(&report.reason)
    })
}
