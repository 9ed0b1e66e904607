//! Scheduled freezes, called *plans* in the API and in stored records.
//!
//! A freeze blocks new grants on a lock or prefix. A scheduled freeze does so during a time window,
//! either once or every week, such as `fri 17:00 to mon 08:00`. The state machine cannot evaluate a
//! calendar, because wall clocks and time zone databases differ between nodes. A schedule is
//! therefore stored as an opaque JSON system record. The leader compares it with its own wall clock
//! and proposes an ordinary freeze when a window starts. A wrong clock shifts a window, but can
//! never give a lock to two clients.
//!
//! Leadership can change at any point, so each step is idempotent. The lease id of a freeze is
//! derived from the schedule's secret and the start of the window, so two leaders create the same
//! freeze. The record also stores the last window that was frozen, so that a freeze which an
//! operator has lifted does not return before the next window.
//!
//! - `cache`: the parsed records of the local state.
//! - [`calendar`]: parses weekly schedules and computes their windows.
//! - [`scheduled_freeze`]: the stored record, and the pure logic that selects the next step.
//! - [`zone`]: time zone lookup.
//!
//! `leader/freeze_scheduler` executes the steps, and `gateway/admin/schedules` serves client
//! requests.

use oarlock_core::ids::LeaseId;
use oarlock_core::limits::KEPT_RECORDS;
use oarlock_core::query::LeaseView;
use oarlock_core::system_records::Record;

use crate::replicator::Replicator;

pub(crate) mod cache;
pub mod calendar;
pub mod scheduled_freeze;
pub mod zone;

use scheduled_freeze::ScheduledFreeze;

/// Returns the key of a schedule's record or, for an empty id, the prefix of all of them.
pub(super) fn key_of(id: &str) -> String {
    format!("{KEPT_RECORDS}plan/{id}")
}

/// Parses the record of a schedule. Returns `None` if it is malformed.
pub(super) fn read(record: &Record) -> Option<ScheduledFreeze> {
    #[cfg(test)]
    count_work();
    serde_json::from_slice(record.value.as_bytes()).ok()
}

/// Whether the freeze with this lease id is active in the local state.
pub(super) fn is_held(replicator: &dyn Replicator, lease_id: LeaseId) -> bool {
    let view = replicator.with_machine(|machine| machine.lease(lease_id));
    matches!(view, LeaseView::Held(_))
}

#[cfg(test)]
thread_local! {
    /// The number of records that this thread has parsed, plus the calendars it has evaluated.
    pub(crate) static WORK: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
fn count_work() {
    WORK.set(WORK.get() + 1);
}
