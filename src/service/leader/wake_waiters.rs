//! Dispatches the events of applied entries to waiting requests and the expiry task.

use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::Outcome;

use crate::leader::LeaderService;
use crate::leader::waiters::Wake;
use crate::replicator::Replicator;

impl<R: Replicator> LeaderService<R> {
    /// Called with each applied entry.
    pub(crate) fn applied(&self, events: &[Event], outcomes: &[Outcome]) {
        // Some outcomes can shorten a deadline without an event: a force release shortens a
        // lock-delay, a transaction the TTL of a lease, and a renewal the TTL of a named holder.
        let shortens = |outcome: &Outcome| {
            matches!(
                outcome,
                Outcome::ForceReleased(_) | Outcome::Transacted(_) | Outcome::HolderRenewed(_)
            )
        };
        if outcomes.iter().any(shortens) {
            self.expiry_timer.wake_now();
        }
        let is_leader = self.leadership.borrow().serving_here;
        for event in events {
            self.handle_event(event);
            if is_leader {
                self.observer.event(event);
            }
        }
    }

    fn handle_event(&self, event: &Event) {
        match &event.kind {
            EventKind::Granted { grant, is_attached, was_queued, is_in_group } => {
                self.expiry_timer.due_at(grant.deadline);
                if grant.name.frozen().is_some() {
                    // Waiters that are exempt from the new freeze may now skip those that it
                    // blocks.
                    self.expiry_timer.wake_now();
                }
                if *was_queued {
                    // An event contains a single grant. Only an attach returns all grants of a
                    // request.
                    let wake = if *is_attached && !*is_in_group {
                        Wake::Granted(grant.clone())
                    } else {
                        Wake::AttachFirst
                    };
                    self.waiters.wake(grant.lease_id, &wake);
                }
            }
            EventKind::Ended { ended, .. } => {
                // A lock-delay may have started, or grants may have been deferred to the next
                // `Advance`.
                self.expiry_timer.wake_now();
                self.waiters.wake(ended.lease_id, &Wake::Ended(ended.clone()));
            }
            EventKind::LeaseChanged { lease_id, .. } => {
                self.expiry_timer.wake_now();
                self.waiters.wake(*lease_id, &Wake::AttachFirst);
            }
            EventKind::Queued { .. } | EventKind::SessionOpened { .. } => {
                self.expiry_timer.wake_now();
            }
            EventKind::SessionEnded { .. }
            | EventKind::Reopened { .. }
            | EventKind::ValueChanged { .. }
            | EventKind::Published(_) => {}
        }
    }
}
