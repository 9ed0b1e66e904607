//! Planned freezes. The leader compares them with its clock and makes an ordinary freeze when a window begins, so the
//! log knows no calendar. A clock that is wrong moves a window; it gives no lock to two clients.

use oarlock_core::ids::LeaseId;
use oarlock_core::limits::KEPT_RECORDS;
use oarlock_core::query::LeaseView;
use oarlock_core::system_records::Record;

use crate::replicator::Replicator;

pub mod calendar;
pub mod scheduled_freeze;
pub mod zone;

use scheduled_freeze::{ScheduleStatus, ScheduledFreeze};

pub(super) fn key_of(id: &str) -> String {
    format!("{KEPT_RECORDS}plan/{id}")
}

pub(super) fn read(record: &Record) -> Option<ScheduledFreeze> {
    serde_json::from_slice(record.value.as_bytes()).ok()
}

/// All plans, as this node has applied the log.
pub(super) fn all_plans(replicator: &impl Replicator) -> Vec<ScheduledFreeze> {
    let prefix = key_of("");
    // Reading the texts would hold up log entries.
    let records: Vec<Record> = replicator.with_machine(|machine| {
        machine.cluster_records(&prefix).map(|(_, record)| record.clone()).collect()
    });
    records.iter().filter_map(read).collect()
}

pub(super) fn status(
    replicator: &impl Replicator,
    plan: &ScheduledFreeze,
    now_ms: u64,
) -> ScheduleStatus {
    plan.status(now_ms, |lease_id| is_held(replicator, lease_id))
}

pub(super) fn is_held(replicator: &impl Replicator, lease_id: LeaseId) -> bool {
    let view = replicator.with_machine(|machine| machine.lease(lease_id));
    matches!(view, LeaseView::Held(_))
}

/// Planned freezes that should be in force and are not, as this node knows them.
pub(super) fn missing(replicator: &impl Replicator) -> usize {
    let now_ms = replicator.wall_ms();
    let plans = all_plans(replicator);
    plans.iter().filter(|it| status(replicator, it, now_ms) == ScheduleStatus::Missing).count()
}
