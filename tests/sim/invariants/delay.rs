//! Lock-delay: after a holder expired, was force-released or reported that its work was stopped,
//! the lock is not granted for the requested delay, in lease time, unless an operator clears it. A
//! `Reopened` event therefore counts only in an entry with a force-release. The `progress` check
//! verifies that the delay ends in time.

use std::collections::BTreeMap;

use oarlock_core::command::Operation;
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LockName, Token};
use oarlock_core::outcome::{EndReason, LeaseEnd, Outcome};
use oarlock_core::time::LeaseTime;

use super::{DELAY_KEY, Entry, FORCED_FOR_MS, FORCED_GENTLY, Invariant, STOPPED_REASON, noted};
use crate::fault_coverage::FaultCoverage;

/// The lock-delay of a holder, and its deadline without renewals.
struct Held {
    delay_ms: u64,
    deadline: Option<LeaseTime>,
    /// Whether the client is known to have received the grant. An unacknowledged grant causes no
    /// lock-delay.
    is_claimed: bool,
}

pub(super) struct Delay {
    coverage: FaultCoverage,
    held: BTreeMap<Token, Held>,
    closed: BTreeMap<LockName, LeaseTime>,
    /// The lock that this entry hands over: that grant need not wait for the delay.
    handed_over: Option<LockName>,
}

impl Delay {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, held: BTreeMap::new(), closed: BTreeMap::new(), handed_over: None }
    }

    /// A force-release that finds no holder can replace the running lock-delay with its own. No
    /// event reports that.
    fn note_replaced_delays(&mut self, entry: &Entry<'_>) {
        for ((at, command), outcome) in entry.commands.iter().zip(entry.outcomes) {
            if let Operation::ForceRelease { name, lock_delay: Some(delay), .. } =
                &command.operation
                && matches!(outcome, Outcome::ForceReleased(ended) if ended.is_empty())
                && let Some(until) = self.closed.get_mut(name)
            {
                *until = at.plus_ms(delay.ms()).min(*until);
            }
        }
    }

    fn ended(&mut self, ended: &LeaseEnd, reason: Option<&str>) {
        let Some(held) = ended.token.and_then(|token| self.held.remove(&token)) else { return };
        let until = match (ended.end_reason, reason) {
            (EndReason::Expired | EndReason::SessionExpired, _) => (held.delay_ms > 0
                && held.is_claimed)
                .then(|| ended.ended_at.plus_ms(held.delay_ms)),
            (EndReason::Released, Some(STOPPED_REASON)) => {
                Some(ended.ended_at.plus_ms(held.delay_ms))
            }
            (EndReason::Forced, Some(FORCED_GENTLY)) => held.deadline,
            (EndReason::Forced, Some(reason)) => {
                let ms = reason.strip_prefix(FORCED_FOR_MS).and_then(|ms| ms.parse().ok());
                ms.map(|ms| ended.ended_at.plus_ms(ms))
            }
            _ => None,
        };
        let Some(until) = until.filter(|until| *until > ended.ended_at) else { return };
        self.coverage.reach(if reason == Some(STOPPED_REASON) {
            "a lock closed after its work was stopped"
        } else {
            "a lock closed after its holder was lost"
        });
        let closed = self.closed.entry(ended.name.clone()).or_insert(until);
        *closed = until.max(*closed);
    }
}

impl Invariant for Delay {
    fn name(&self) -> &'static str {
        "delay"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        self.handed_over = None;
        let forced = |outcome: &Outcome| matches!(outcome, Outcome::ForceReleased(_));
        let has_force = entry.outcomes.iter().any(forced);
        for event in entry.events {
            match &event.kind {
                EventKind::Granted { grant, is_attached, was_queued, is_in_group } => {
                    let closed = self.closed.get(&grant.name);
                    let by_holder = self.handed_over.take().as_ref() == Some(&grant.name);
                    if closed.is_some_and(|until| grant.granted_at < *until) && !by_holder {
                        return Err(format!(
                            "{} was granted to {} at {:?}, closed until {closed:?}",
                            grant.name, grant.owner, grant.granted_at
                        ));
                    }
                    let delay = noted(grant, DELAY_KEY).and_then(|text| text.parse().ok());
                    let (delay_ms, deadline) = (delay.unwrap_or(0), grant.deadline);
                    // A multi-lock waiter acknowledges its grants with a later attach.
                    let is_claimed = *is_attached && !(*was_queued && *is_in_group);
                    let held = Held { delay_ms, deadline, is_claimed };
                    self.held.entry(grant.token).or_insert(held);
                }
                EventKind::Ended { ended, reason, .. } => {
                    if ended.end_reason == EndReason::HandedOver {
                        self.handed_over = Some(ended.name.clone());
                    }
                    self.ended(ended, reason.as_ref().map(oarlock_core::ids::Reason::as_str));
                }
                EventKind::Reopened { name } if has_force => {
                    self.closed.remove(name);
                }
                EventKind::Queued { .. }
                | EventKind::Reopened { .. }
                | EventKind::SessionOpened { .. }
                | EventKind::SessionEnded { .. }
                | EventKind::ValueChanged { .. }
                | EventKind::LeaseChanged { .. }
                | EventKind::Published(_) => {}
            }
        }
        self.note_replaced_delays(entry);
        for outcome in entry.outcomes {
            let claimed = match outcome {
                Outcome::Renewed(grant) => std::slice::from_ref(&**grant),
                Outcome::Granted(grants) => grants,
                _ => &[],
            };
            for grant in claimed {
                self.held.entry(grant.token).and_modify(|held| held.is_claimed = true);
            }
        }
        Ok(())
    }
}
