//! The audit log: a tamper-evident file that records who acquired, was denied or lost a lock, who
//! force-released one, and every change to the membership and the system records. It is disabled
//! unless `audit_file` is set.
//!
//! ```text
//! applied entry  -> Audit::record_entry ─┐
//!                                        ├─> bounded queue -> writer task -> file
//! client request -> Audit::called ───────┘
//! ```
//!
//! Every node writes lines for the entries that it applies. All nodes therefore have the same
//! records in the same order, and losing a node or the leader loses none. The Raft log does not
//! contain the caller's identity, so the gateway node, which received the request, adds a `called`
//! or `denied` line with it. Each line includes the hash of the previous one (see [`chain`]), and
//! [`rotation`] bounds the disk usage.
//!
//! Auditing never delays a lock operation. Recording only enqueues, and drops the records if the
//! queue is full. Requests have a separate limit within the queue, so a flood of them cannot
//! displace log entries.
//!
//! Rejected requests change nothing, and a retry loop can send thousands per second. Beyond a
//! modest rate, `rejections` aggregates their lines, and those of waiters that gave up.
//!
//! If the lines of a log entry are missing, the file reports it. A `gap` line lists the affected
//! log indexes if the queue was full, a write failed, the node crashed before writing, or it
//! received a snapshot instead of the entries.
//!
//! The file never contains lease ids, session ids, request ids, values or metadata.

pub mod chain;
mod file;
mod record;
mod rejections;
pub mod rotation;

#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_service::identity::accounts::MeterReading;
use oarlock_service::telemetry::observer::{AppliedEntry, AuditBudget, AuditedCall};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::audit::chain::Gap;
use crate::audit::file::{AuditFile, Batch, PREVIOUS_INDEX};
use crate::audit::record::AuditRecord;
use crate::audit::rejections::{QuotaRejections, RejectionCounts};
use crate::audit::rotation::Retention;
use crate::metrics::Metrics;

/// Maximum number of queued log entries. Further entries are dropped and reported in a `gap` line.
const QUEUE_ENTRIES_MAX: usize = 4_096;

/// Maximum number of queued lines, usually some tens of megabytes. A single entry with more lines
/// is accepted if the queue is empty.
const QUEUE_LINES_MAX: usize = 65_536;

/// Maximum number of queued client requests, in addition to the entries.
const QUEUE_REQUESTS_MAX: usize = 1_024;

/// The source under which the requests of all clients without a valid credential are limited.
const UNAUTHENTICATED: &str = "unauthenticated clients";

/// Interval at which the counts of ended retry loops and of quota rejections are written.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of entries in one write.
const ENTRIES_PER_WRITE: usize = 256;

/// A node's handle to its audit log. It enqueues records for a background writer without blocking.
pub struct Audit {
    entries: Mutex<EntryQueue>,
    requests: Mutex<RequestQueue>,
    metrics: Arc<Metrics>,
}

/// The sending side of the audit queue for client requests. It has its own mutex, so that a request
/// does not wait while a log entry is converted to records.
#[derive(Default)]
struct RequestQueue {
    /// `None` if auditing is disabled or has finished.
    sender: Option<mpsc::Sender<Batch>>,
    /// Number of queued batches. The writer decrements it.
    queued_batches: Arc<AtomicUsize>,
    /// Number of requests dropped since the last one that was enqueued.
    dropped_requests: u64,
    rejections: RejectionCounts,
    /// This node's wall clock for the next lines.
    wall_ms: u64,
}

/// The sending side of the audit queue for applied log entries.
#[derive(Default)]
struct EntryQueue {
    /// `None` if auditing is disabled or has finished.
    sender: Option<mpsc::Sender<Batch>>,
    /// Number of queued lines. The writer decrements it.
    queued_lines: Arc<AtomicUsize>,
    writer: Option<JoinHandle<()>>,
    /// Index of the last entry that was already in the file at startup. Entries up to it may be
    /// applied again after a restart, and are skipped.
    index_at_start: u64,
    /// The log index that is expected next. A higher one means that the node installed a snapshot.
    next_index: u64,
    /// Entries without lines, which the next batch reports.
    missing: Option<Gap>,
    /// Its windows follow the leader's clock in the entries, so all nodes count alike.
    rejections: RejectionCounts,
    /// The leader's wall clock in the latest entry with commands.
    wall_ms: u64,
}

impl Audit {
    /// Opens or creates the audit file and starts the writer task. `applied` is the node's applied
    /// index. Fails if the file cannot be written, or if its last line is not a valid audit line.
    pub fn start(
        path: &Path,
        retention: Retention,
        cluster_id: u128,
        applied: u64,
        metrics: Arc<Metrics>,
    ) -> io::Result<Arc<Self>> {
        let mut file = AuditFile::open(path, cluster_id)?;
        file.retain(retention)?;
        let index_at_start = file.index();
        if let Some(gap) = file.begin(applied)? {
            metrics.audit_entries_missing.inc_by(gap.entries());
        }

        // Entries and requests share one channel, but each kind has its own counter and limit.
        let (sender, receiver) = mpsc::channel(QUEUE_ENTRIES_MAX + QUEUE_REQUESTS_MAX);
        let queued_lines: Arc<AtomicUsize> = Arc::default();
        let requests = RequestQueue { sender: Some(sender.clone()), ..RequestQueue::default() };

        let writer = tokio::task::spawn_blocking({
            let metrics = Arc::clone(&metrics);
            let queued_lines = Arc::clone(&queued_lines);
            let queued_requests = Arc::clone(&requests.queued_batches);
            move || run_writer(file, receiver, &queued_lines, &queued_requests, &metrics)
        });

        let entries = EntryQueue {
            sender: Some(sender),
            queued_lines,
            writer: Some(writer),
            index_at_start,
            next_index: applied.saturating_add(1),
            ..EntryQueue::default()
        };
        Ok(Arc::new(Self { entries: Mutex::new(entries), requests: Mutex::new(requests), metrics }))
    }

    /// Creates a disabled audit log, which discards all records.
    pub fn off(metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { entries: Mutex::default(), requests: Mutex::default(), metrics })
    }

    /// Whether auditing is enabled.
    pub fn is_on(&self) -> bool {
        self.requests().sender.is_some()
    }

    /// Records an applied entry. Never blocks.
    pub fn record_entry(&self, index: u64, entry: &AppliedEntry<'_>) {
        let mut entries = self.entries();
        let is_on = entries.sender.is_some();

        if entries.next_index < index {
            let skipped = Gap { from: entries.next_index, to: index - 1 };
            // This is not an error. A new or lagging node receives a snapshot, and the other nodes
            // have the lines for these entries.
            if is_on {
                tracing::info!(
                    from = skipped.from,
                    to = skipped.to,
                    "these log entries arrived in a snapshot; their audit records exist only on \
                     other nodes"
                );
            }
            entries.missing = Some(skipped.union(entries.missing));
        }
        entries.next_index = index.saturating_add(1);

        // After a restart, the node may apply entries again whose lines are already in the file.
        if !is_on || index <= entries.index_at_start {
            return;
        }

        // Only an entry with commands has a wall clock time, and only commands can be rejected.
        let (wall_ms, mut records) = record::of(entry);
        if let Some(wall_ms) = wall_ms {
            records = entries.aggregate(records, wall_ms);
        }
        entries.enqueue(index, wall_ms, records, &self.metrics);
    }

    /// Records a request with the break-glass key of this node's configuration. Never blocks.
    pub fn break_glass(&self, request: &str) {
        let mut entries = self.entries();
        let index = entries.last_index();
        entries.enqueue(index, None, vec![AuditRecord::break_glass(request)], &self.metrics);
    }

    /// Records a client request that this node received. `wall_ms` is this node's wall clock. Never
    /// blocks.
    pub fn called(&self, request: &AuditedCall<'_>, wall_ms: u64) {
        let record = AuditRecord::called(request);
        let mut requests = self.requests();

        // If this request starts a new window, the counts of the previous one come first.
        let mut records = requests.rejections.advance(wall_ms);
        match request.budget {
            AuditBudget::Within => records.push(record),
            AuditBudget::Unauthenticated => {
                if requests.rejections.may_write_line(UNAUTHENTICATED, &record) {
                    records.push(record);
                } else {
                    requests.rejections.count(UNAUTHENTICATED, record);
                }
            }
            AuditBudget::Exceeded => {
                // All tokens of an identity are one source.
                let identity = request.identity.as_str();
                let name = identity.rsplit_once('/').map_or(identity, |(name, _token_id)| name);
                requests.rejections.count(name, record);
            }
        }

        requests.wall_ms = wall_ms;
        requests.enqueue(records);
    }

    /// Periodically writes the counts of retry loops that have ended, and a `limited` line for the
    /// new rejections in `readings`. Never returns.
    pub async fn write_counts_periodically(
        &self,
        readings: impl Fn() -> Vec<MeterReading>,
        wall_ms: fn() -> u64,
    ) {
        let mut quota_rejections = QuotaRejections::default();
        loop {
            tokio::time::sleep(COUNT_INTERVAL).await;
            self.write_counts(RejectionCounts::take_if_idle);

            let records = quota_rejections.update(readings());
            let mut requests = self.requests();
            requests.wall_ms = wall_ms();
            requests.enqueue(records);
        }
    }

    /// Enqueues the counts of rejections that `take_counts` returns, first those of client requests
    /// and then those of log entries.
    fn write_counts(&self, take_counts: fn(&mut RejectionCounts) -> Vec<AuditRecord>) {
        {
            let mut requests = self.requests();
            let records = take_counts(&mut requests.rejections);
            requests.enqueue(records);
        }

        let mut entries = self.entries();
        let records = take_counts(&mut entries.rejections);
        let index = entries.last_index();
        let wall_ms = entries.wall_ms;
        entries.enqueue(index, Some(wall_ms), records, &self.metrics);
    }

    fn requests(&self) -> MutexGuard<'_, RequestQueue> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes the remaining lines and closes the file.
    pub async fn finish(&self) {
        self.write_counts(RejectionCounts::take);

        // The writer exits when both senders are dropped. That of the requests goes first, so that
        // no line follows the `stopped` line.
        self.requests().sender = None;
        let writer = {
            let mut entries = self.entries();
            let index = entries.last_index();
            entries.enqueue(index, None, vec![AuditRecord::stopped()], &self.metrics);
            entries.sender = None;
            entries.writer.take()
        };

        if let Some(writer) = writer
            && writer.await.is_err()
        {
            tracing::error!("the audit writer panicked");
        }
    }

    fn entries(&self) -> MutexGuard<'_, EntryQueue> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RequestQueue {
    /// Enqueues the records, after a `gap` line if earlier requests were dropped.
    fn enqueue(&mut self, mut records: Vec<AuditRecord>) {
        let Some(sender) = &self.sender else { return };

        // Counted before the `gap` line is added, which is no request.
        let request_count: u64 = records.iter().map(AuditRecord::count).sum();
        if self.dropped_requests > 0 {
            records.insert(0, AuditRecord::dropped(self.dropped_requests));
        }
        if records.is_empty() {
            return;
        }
        let wall_ms = Some(self.wall_ms);
        let batch = Batch { index: PREVIOUS_INDEX, wall_ms, missing: None, records };

        // Only this function increments the counter, under the mutex, so the check cannot race. The
        // increment precedes the send, because the writer may decrement immediately.
        let fits = self.queued_batches.load(Ordering::Acquire) < QUEUE_REQUESTS_MAX;
        self.queued_batches.fetch_add(1, Ordering::AcqRel);
        if fits && sender.try_send(batch).is_ok() {
            self.dropped_requests = 0;
        } else {
            self.queued_batches.fetch_sub(1, Ordering::AcqRel);
            self.dropped_requests += request_count;
        }
    }
}

impl EntryQueue {
    /// The index for lines that follow the latest entry.
    fn last_index(&self) -> u64 {
        self.next_index.saturating_sub(1).max(self.index_at_start)
    }

    /// Counts and removes the rejections that exceed the rate of their prefix. If the entry starts
    /// a new window, its records are preceded by the counts of the previous one.
    fn aggregate(&mut self, mut records: Vec<AuditRecord>, wall_ms: u64) -> Vec<AuditRecord> {
        self.wall_ms = wall_ms;
        let previous_counts = self.rejections.advance(wall_ms);

        records.retain(|record| {
            // Changes are never aggregated, so that no load can hide a grant.
            let Some(prefix) = record.rejected_under() else { return true };
            let may_write = self.rejections.may_write_line(prefix, record);
            if !may_write {
                self.rejections.count(prefix, record.clone());
            }
            may_write
        });

        records.splice(..0, previous_counts);
        records
    }

    /// Enqueues the records of an entry, or adds the entry to the next gap if the queue is full.
    fn enqueue(
        &mut self,
        index: u64,
        wall_ms: Option<u64>,
        records: Vec<AuditRecord>,
        metrics: &Metrics,
    ) {
        let Some(sender) = &self.sender else { return };
        if records.is_empty() {
            return;
        }

        // Only this function increments the counter, so the value read here is an upper bound. An
        // empty queue accepts any entry, because a very large one would otherwise never fit.
        let lines = records.len();
        let queued_lines = self.queued_lines.load(Ordering::Acquire);
        let fits = queued_lines == 0 || queued_lines.saturating_add(lines) <= QUEUE_LINES_MAX;

        // The increment precedes the send, because the writer may decrement immediately.
        let batch = Batch { index, wall_ms, missing: self.missing, records };
        self.queued_lines.fetch_add(lines, Ordering::AcqRel);
        if fits && sender.try_send(batch).is_ok() {
            self.missing = None;
        } else {
            self.queued_lines.fetch_sub(lines, Ordering::AcqRel);
            self.record_gap(Gap { from: index, to: index }, metrics);
        }
    }

    fn record_gap(&mut self, gap: Gap, metrics: &Metrics) {
        // Log once for each gap, not for each of its entries.
        if self.missing.is_none() {
            tracing::error!(from = gap.from, "audit records are being dropped on this node");
        }
        metrics.audit_entries_missing.inc_by(gap.entries());
        self.missing = Some(gap.union(self.missing));
    }
}

/// Writes the queued batches to the file until all senders are dropped.
fn run_writer(
    mut file: AuditFile,
    mut receiver: mpsc::Receiver<Batch>,
    queued_lines: &AtomicUsize,
    queued_requests: &AtomicUsize,
    metrics: &Metrics,
) {
    let mut is_failing = false;
    while let Some(first_batch) = receiver.blocking_recv() {
        // Batches that are already queued share the write.
        let mut batches = vec![first_batch];
        while batches.len() < ENTRIES_PER_WRITE
            && let Ok(batch) = receiver.try_recv()
        {
            batches.push(batch);
        }
        let result = file.write(&batches);

        // Decrement the counters only now, because the batches occupied memory during the write.
        let mut entry_lines = 0;
        let mut request_batches = 0;
        for batch in &batches {
            if batch.index == PREVIOUS_INDEX {
                request_batches += 1;
            } else {
                entry_lines += batch.records.len();
            }
        }
        queued_lines.fetch_sub(entry_lines, Ordering::AcqRel);
        queued_requests.fetch_sub(request_batches, Ordering::AcqRel);

        match result {
            Ok(lines) => {
                if is_failing {
                    tracing::warn!(
                        "writing the audit file works again; the gap is recorded in the file"
                    );
                }
                is_failing = false;
                metrics.audit_lines.inc_by(lines);
            }
            Err(error) => {
                // Log only the first failure, because every write to a full disk fails.
                if !is_failing {
                    tracing::error!(
                        %error,
                        "cannot write the audit file; the node continues without it"
                    );
                }
                is_failing = true;
                metrics.audit_errors.inc();
                metrics.audit_entries_missing.inc_by(batches.len() as u64);
            }
        }
    }
}
