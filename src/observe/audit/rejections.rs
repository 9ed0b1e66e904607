//! Aggregates the audit lines of rejected requests, and of waiters that gave up.
//!
//! A client that retries a held lock without backoff is rejected thousands of times per second.
//! With a line for each rejection, it would rotate out the audit trail of all teams within minutes.
//! Beyond a modest rate, equal lines are therefore counted, and written once with a `count`. This
//! applies only to requests that got no lock.
//!
//! The limits apply to each *source*, so that one team's loop does not reduce the detail about
//! other teams. The source is the identity if the node knows it, and otherwise the first segment of
//! the lock name.

use std::collections::BTreeMap;

use oarlock_service::identity::accounts::MeterReading;
use oarlock_service::identity::accounts::Resource;

use crate::audit::record::AuditRecord;

/// Counts are written at the end of each window of this length.
const WINDOW_MS: u64 = 10_000;
/// Number of lines per window that [`RejectionCounts::may_write_line`] allows for one source and
/// one kind of line.
const LINES_PER_WINDOW: u32 = 100;
/// Maximum number of different lines that are counted for one source. Further lines are counted
/// without their details, because a loop may use a new lock name or owner for each request.
const COUNTED_LINES_MAX: usize = 32;
/// Maximum number of sources in a window. Further sources share one set of limits.
const SOURCES_MAX: usize = 64;

/// The rejections of the current window that have no line yet.
#[derive(Default)]
pub(super) struct RejectionCounts {
    window: u64,
    sources: BTreeMap<String, SourceCounts>,
    /// Whether a rejection was counted since the last call of [`RejectionCounts::take_if_idle`].
    is_active: bool,
}

#[derive(Default)]
struct SourceCounts {
    /// By the number of digits of the wait time, or `None` for lines without one. Neither rejections
    /// nor a crowd of short waits can thus take the line of a long wait.
    lines_requested: BTreeMap<Option<u32>, u32>,
    counts: BTreeMap<AuditRecord, Totals>,
}

/// What the equal lines of a window add up to.
#[derive(Default)]
struct Totals {
    count: u64,
    waited_ms: Option<u64>,
}

impl RejectionCounts {
    /// Moves to the window that contains `wall_ms`, and returns the counts of the previous one.
    pub(super) fn advance(&mut self, wall_ms: u64) -> Vec<AuditRecord> {
        let window = wall_ms / WINDOW_MS;
        if window == self.window {
            return Vec::new();
        }

        self.window = window;
        let records = self.take();
        self.sources.clear();
        records
    }

    /// Whether a source without an account may write one more such line in this window.
    pub(super) fn may_write_line(&mut self, source: &str, record: &AuditRecord) -> bool {
        let (_, source) = self.source(source);
        let kind = record.waited_ms.map(|waited_ms| waited_ms.max(1).ilog10());
        let requested = source.lines_requested.entry(kind).or_default();
        *requested = requested.saturating_add(1);
        *requested <= LINES_PER_WINDOW
    }

    /// Counts a rejection instead of writing its line.
    pub(super) fn count(&mut self, source: &str, mut record: AuditRecord) {
        self.is_active = true;
        let waited_ms = record.waited_ms.take();

        // A loop that varies its requests must not grow the map without bound.
        let (name, SourceCounts { counts, .. }) = self.source(source);
        let fits = counts.len() < COUNTED_LINES_MAX || counts.contains_key(&record);
        let counted_record = if fits { record } else { record.without_details(name) };
        let totals = counts.entry(counted_record).or_default();
        totals.count += 1;
        if let Some(waited_ms) = waited_ms {
            totals.waited_ms = Some(waited_ms.saturating_add(totals.waited_ms.unwrap_or(0)));
        }
    }

    /// Returns the counts if none has changed since the previous call. After a loop has ended,
    /// there may be no further request that would advance the window.
    pub(super) fn take_if_idle(&mut self) -> Vec<AuditRecord> {
        let was_active = std::mem::take(&mut self.is_active);
        if was_active { Vec::new() } else { self.take() }
    }

    /// Returns one record for each count, and resets the counts.
    pub(super) fn take(&mut self) -> Vec<AuditRecord> {
        let mut records = Vec::new();
        for source in self.sources.values_mut() {
            for (mut record, totals) in std::mem::take(&mut source.counts) {
                record.waited_ms = totals.waited_ms;
                records.push(record.with_count(totals.count));
            }
        }
        records
    }

    /// Returns the name and the counts of a source. The shared source has an empty name.
    fn source<'a>(&mut self, name: &'a str) -> (&'a str, &mut SourceCounts) {
        let fits = self.sources.len() < SOURCES_MAX || self.sources.contains_key(name);
        let name = if fits { name } else { "" };
        (name, self.sources.entry(name.to_owned()).or_default())
    }
}

/// The number of rejections by quotas and shares that the audit log has reported, by identity and
/// resource.
#[derive(Default)]
pub(super) struct QuotaRejections(BTreeMap<(String, Resource), u64>);

impl QuotaRejections {
    /// Returns one record for each identity and resource with rejections since the previous call.
    pub(super) fn update(&mut self, readings: Vec<MeterReading>) -> Vec<AuditRecord> {
        // The map is rebuilt, which drops the identities that no longer have a reading.
        let previous_totals = std::mem::take(&mut self.0);

        let mut records = Vec::new();
        for MeterReading { identity, resource, rejected_total: total, .. } in readings {
            // This resource counts the audit lines that exceeded an identity's rate. The audit log
            // already reports their number in a summary line.
            if resource == Resource::AuditLines {
                continue;
            }

            // The total starts at zero again if the identity was removed and created again.
            let key = (identity, resource);
            let previous_total = previous_totals.get(&key).copied().unwrap_or(0);
            let new_rejections = total.checked_sub(previous_total).unwrap_or(total);
            if new_rejections > 0 {
                records.push(AuditRecord::limited(&key.0, resource).with_count(new_rejections));
            }
            self.0.insert(key, total);
        }
        records
    }
}
