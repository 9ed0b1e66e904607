//! Dispatches the events of applied entries to waiting requests and the expiry task.

use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::Outcome;

use crate::leader::LeaderService;
use crate::leader::waiters::Wake;

impl LeaderService {
    /// Called with each applied entry.
    pub(crate) fn applied(&self, events: &[Event], outcomes: &[Outcome]) {
        if outcomes.iter().any(may_shorten_deadline) {
            self.expiry_timer.wake_now();
        }

        // Every node applies the events. Only the leader reports them to the observer, so that the
        // cluster counts each event once.
        let is_leader = self.leadership.borrow().serving_here;
        for event in events {
            self.handle_event(event);
            if is_leader {
                self.observer.event(event);
            }
        }
    }

    /// Wakes the requests that wait for the event's lease, and tells the expiry task about
    /// deadlines that may be new. `Wake::AttachFirst` makes a request propose an attach, which
    /// reconnects it to its lease and returns the lease's current state.
    fn handle_event(&self, event: &Event) {
        match &event.kind {
            EventKind::Granted { grant, is_attached, was_queued, is_in_group } => {
                self.expiry_timer.due_at(grant.deadline);
                let is_freeze = grant.name.frozen().is_some();
                if is_freeze {
                    // Waiters that are exempt from the new freeze may now skip those that it
                    // blocks.
                    self.expiry_timer.wake_now();
                }

                if *was_queued {
                    // A detached lease lasts only for its grace period until the request attaches.
                    // A multi-lock request must attach too, because an event contains a single
                    // grant, and only an attach returns all of them.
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
            // The event contains neither the new deadline nor the new state of the lease.
            EventKind::LeaseChanged { lease_id, .. } => {
                self.expiry_timer.wake_now();
                self.waiters.wake(*lease_id, &Wake::AttachFirst);
            }
            // The event does not contain the deadline of the new waiter or session.
            EventKind::Queued { .. } | EventKind::SessionOpened { .. } => {
                self.expiry_timer.wake_now();
            }
            // These bring no new deadline. The leases of an ended session, and the grants after a
            // lock-delay (`Reopened`), have their own events.
            EventKind::SessionEnded { .. }
            | EventKind::Reopened { .. }
            | EventKind::ValueChanged { .. }
            | EventKind::Published(_) => {}
        }
    }
}

/// Whether a command with this outcome can shorten a deadline without an event. A force release
/// shortens a lock-delay, a transaction the TTL of a lease, and a renewal the TTL of a named
/// holder.
fn may_shorten_deadline(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::ForceReleased(_) | Outcome::Transacted(_) | Outcome::HolderRenewed(_)
    )
}
