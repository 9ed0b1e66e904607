//! The metrics of one node, in the Prometheus text format. Metric and label names are released.
//!
//! Counters and histograms are updated as events occur. Most gauges are read from the node's state
//! at scrape time. No label contains a lock name, an owner or a lease id, because their cardinality
//! is unbounded.
//!
//! `docs/reference/metrics.md` is generated from the registered metrics. Run `just references`
//! after changing one.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use oarlock_core::command::LEVEL;
use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::{FailedLease, Outcome};
use oarlock_core::time::ms;
use oarlock_service::gateway::admin::status::NodeState;
use oarlock_service::telemetry::labels;
use oarlock_service::telemetry::observer::{LateWriteReason, Observer};
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::date::unix_time;
use crate::limits::LimitMetrics;
use crate::process::ProcessMetrics;
pub use crate::register::MetricDescription;
use crate::register::{Label, Registry, U64Gauge, add, family, zero};

/// The Prometheus labels by which a node counts its responses to clients: route and status code.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    route: &'static str,
    status: u16,
}

/// The Prometheus labels of the `oarlock_build` metric: the release, peer protocol version and
/// feature level of the node's binary.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BuildLabels {
    version: &'static str,
    protocol: u16,
    level: u16,
}

/// The Prometheus labels of the `oarlock_link_up` metric: the ID of the node that opens the
/// connection, and that of the member that accepts it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LinkLabels {
    from: u64,
    to: u64,
}

/// The Prometheus registry of one node, with a handle to each metric.
pub struct Metrics {
    registry: Registry,
    /// One for each row of `GAUGES`.
    gauges: [U64Gauge; GAUGES.len()],
    /// The audit counters stay at zero if auditing is disabled.
    pub(super) audit_lines: Counter,
    pub(super) audit_entries_missing: Counter,
    pub(super) audit_errors: Counter,
    grants: Counter,
    refusals: Family<Label, Counter>,
    leases_ended: Family<Label, Counter>,
    waiters_left: Family<Label, Counter>,
    wait_seconds: Histogram,
    hold_seconds: Histogram,
    estimate_ratio: Histogram,
    leaderships: Counter,
    protocols: ProtocolMetrics,
    grants_unheard: Counter,
    late_writes: Family<Label, Counter>,
    commit_seconds: Histogram,
    commands_per_entry: Histogram,
    fsync_seconds: Histogram,
    disk_low: U64Gauge,
    disk_hung: U64Gauge,
    log_bytes: U64Gauge,
    snapshot_bytes: U64Gauge,
    last_backup: U64Gauge,
    build: Family<BuildLabels, U64Gauge>,
    cluster: Family<[(&'static str, String); 1], U64Gauge>,
    links: Family<LinkLabels, U64Gauge>,
    limits: LimitMetrics,
    process: ProcessMetrics,
}

/// The responses to HTTP and Redis clients, and their durations.
struct ProtocolMetrics {
    requests: Family<ResponseLabels, Counter>,
    request_seconds: Histogram,
    redis_replies: Family<Label, Counter>,
    redis_command_seconds: Histogram,
}

impl ProtocolMetrics {
    /// Registers the metrics that count and time the requests of HTTP and Redis clients.
    fn new(r: &mut Registry) -> Self {
        Self {
            requests: family(
                r,
                "http_requests",
                &["route", "status"],
                "HTTP responses, by route and status",
            ),
            request_seconds: add(
                r,
                "http_request_seconds",
                "HTTP request duration, including time in a lock's queue",
                duration(),
            ),
            redis_replies: family(
                r,
                "redis_replies",
                &["error"],
                "Replies to Redis clients, by error code",
            ),
            redis_command_seconds: add(
                r,
                "redis_command_seconds",
                "Redis command duration",
                latency(),
            ),
        }
    }
}

/// Name, help text and accessor of a gauge that is read from the node's state at scrape time.
type GaugeSpec = (&'static str, &'static str, fn(&NodeState) -> u64);

#[rustfmt::skip]
const GAUGES: [GaugeSpec; 21] = [
    ("locks", "Locks that are held or have waiters", |node| node.totals.locks),
    ("leases_held", "Leases that hold a lock", |node| node.totals.leases_held),
    ("leases_waiting", "Leases that wait in a queue", |node| node.totals.leases_waiting),
    ("calls_waiting", "Client requests that are waiting on this node", |node| node.calls_waiting),
    ("sessions", "Open sessions", |node| node.totals.sessions),
    ("answers_remembered", "Finished requests retained for the deduplication of retries", |node| node.totals.request_ids),
    ("term", "Current Raft term of this node", |node| node.leadership.term),
    ("is_leader", "1 if this node is the leader and has a quorum", |node| (node.leadership.serving_here && node.ready).into()),
    ("has_leader", "1 if this node has a leader", |node| node.leadership.leader_id.is_some().into()),
    ("ready", "1 if /readyz returns 200", |node| node.ready.into()),
    ("log_last_index", "Index of the last log entry", |node| node.status.last_log_index),
    ("log_applied_index", "Index of the last applied log entry", |node| node.status.applied_index),
    ("snapshot_index", "Index of the last log entry in the latest snapshot", |node| node.status.snapshot_index),
    ("view_hangs", "1 if the state store (sled) stopped responding and is kept in memory until a restart", |node| node.status.view_hangs.into()),
    ("lease_clock_ms", "Current time of the lease clock, in milliseconds", |node| node.lease_now.0 / 1000),
    ("members_different", "Members whose state differs from that of this leader", |node| node.status.different().len() as u64),
    ("comparison_age_seconds", "Seconds within which this leader has compared its state with every other voter; 2^64-1 if it has not, or is no leader", |node| node.status.comparison_age().map_or(u64::MAX, |age| age.as_secs())),
    ("peer_conflicts", "Members for which this node rejected a process with copied data in the last minute", |node| node.status.conflicting.len() as u64),
    ("commit_stalled", "1 if this node could not commit as leader in the last five minutes", |node| node.status.stalled_recently.into()),
    ("freezes_missing", "Scheduled freezes that are due but not active", |node| node.freezes_missing as u64),
    ("staleness_ms", "Estimated staleness of this node's state, in milliseconds; 2^64-1 if unknown", |node| node.staleness.map_or(u64::MAX, ms)),
];

/// A histogram for latencies from 100 µs to 26 s.
fn latency() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 19))
}

/// A histogram for wait and hold times from 1 ms to 4.6 h.
fn duration() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 4.0, 13))
}

/// A histogram for batches of 1 to 4,096 items.
fn batch() -> Histogram {
    Histogram::new(exponential_buckets(1.0, 2.0, 13))
}

impl Metrics {
    /// Registers all metrics with their initial values.
    pub fn new() -> Arc<Self> {
        let mut registry = Registry::new();
        let r = &mut registry;
        // Metrics are rendered in the order of registration.
        Arc::new(Self {
            gauges: GAUGES.map(|(name, help, _)| zero(r, name, help)),
            audit_lines: zero(r, "audit_lines", "Records written to the audit file"),
            audit_entries_missing: zero(
                r,
                "audit_entries_missing",
                "Log entries that this node's audit file records as a gap",
            ),
            audit_errors: zero(r, "audit_write_errors", "Failed writes to the audit file"),
            grants: zero(r, "grants", "Leases granted, counted on the leader"),
            refusals: family(r, "refusals", &["reason"], "Rejected commands, by reason"),
            leases_ended: family(
                r,
                "leases_ended",
                &["how"],
                "Granted leases that ended, by cause",
            ),
            waiters_left: family(
                r,
                "waiters_left",
                &["how"],
                "Waiters that left ungranted, by cause",
            ),
            wait_seconds: add(r, "wait_seconds", "Time from acquire to grant", duration()),
            hold_seconds: add(r, "hold_seconds", "Time for which locks were held", duration()),
            estimate_ratio: estimate_ratio(r),
            leaderships: zero(
                r,
                "leaderships",
                "Times that this node became the leader; the sum over all nodes counts leader \
                 changes",
            ),
            protocols: ProtocolMetrics::new(r),
            grants_unheard: zero(
                r,
                "grants_unheard",
                "Grants that may not have been delivered, because the client disconnected",
            ),
            late_writes: late_writes(r),
            commit_seconds: add(r, "commit_seconds", "Time from proposal to apply", latency()),
            commands_per_entry: add(r, "commands_per_entry", "Commands in one log entry", batch()),
            fsync_seconds: add(r, "fsync_seconds", "Duration of an fsync of the log", latency()),
            disk_low: zero(r, "disk_low", "1 if the disk is nearly full"),
            disk_hung: disk_hung(r),
            log_bytes: zero(r, "log_bytes", "Size of the log on disk, in bytes"),
            snapshot_bytes: zero(r, "snapshot_bytes", "Size of the latest snapshot, in bytes"),
            last_backup: zero(
                r,
                "last_backup_timestamp_seconds",
                "Unix time at which a client last confirmed a backup to this process; 0 if never",
            ),
            build: family(
                r,
                "build",
                &["version", "protocol", "level"],
                "Always 1; labels give version, protocol and feature level",
            ),
            cluster: family(r, "cluster", &["id"], "Always 1; the label gives the cluster ID"),
            links: links(r),
            limits: LimitMetrics::new(r),
            process: ProcessMetrics::started_now(),
            registry,
        })
    }

    /// Lists all metrics with the prefix `oarlock_`, including those that have no sample yet.
    pub fn descriptions(&self) -> &[MetricDescription] {
        &self.registry.descriptions
    }

    /// Publishes `oarlock_build`, with the release, the peer protocol version and the supported
    /// feature level.
    pub fn speaks(&self, protocol: u16) {
        let version = env!("CARGO_PKG_VERSION");
        self.build.get_or_create(&BuildLabels { version, protocol, level: LEVEL }).set(1);
    }

    /// Publishes `oarlock_cluster`, with the ID of the node's cluster.
    pub fn belongs_to(&self, cluster_id: u128) {
        self.cluster.get_or_create(&[("id", format!("{cluster_id:032x}"))]).set(1);
    }

    /// Renders the response body of `/metrics`.
    pub fn render(&self, state: &NodeState) -> String {
        for ((_, _, read), gauge) in GAUGES.iter().zip(&self.gauges) {
            gauge.set(read(state));
        }

        // The registry comes last, because its encoding ends with the `# EOF` line.
        let mut body = String::with_capacity(8 * 1024);
        self.process.write_to(&mut body);
        let result = self.limits.update_and_encode(state, || {
            // Concurrent scrapes are serialized here, so none clears the links of another.
            self.replace_links(state);
            text::encode(&mut body, &self.registry.prometheus)
        });
        if result.is_err() {
            // Writing to a string cannot fail. If it ever does, mark the output as incomplete.
            let _ = writeln!(body, "# the metrics could not be written");
        }
        body
    }

    /// Replaces the series of the links, so that a removed member has none.
    fn replace_links(&self, state: &NodeState) {
        self.links.clear();
        for link in &state.links {
            // `has_contact` would also count a connection in the opposite direction.
            let is_up = !link.round_trips.is_empty();
            let labels = LinkLabels { from: state.status.node_id, to: link.node_id };
            self.links.get_or_create(&labels).set(is_up.into());
        }
    }

    /// Counts an applied log entry, with the time since its proposal.
    pub fn commit(&self, took: Duration, commands: usize) {
        self.commit_seconds.observe(took.as_secs_f64());
        let commands = u32::try_from(commands).unwrap_or(u32::MAX);
        self.commands_per_entry.observe(f64::from(commands));
    }

    /// Counts an fsync of the log.
    pub fn fsync(&self, took: Duration) {
        self.fsync_seconds.observe(took.as_secs_f64());
    }

    /// Sets whether the disk is nearly full.
    pub fn disk_low(&self, is_low: bool) {
        self.disk_low.set(is_low.into());
    }

    /// Sets whether the log has stopped completing syncs although entries wait.
    pub fn disk_hung(&self, is_hung: bool) {
        self.disk_hung.set(is_hung.into());
    }

    /// Sets the size of the log on disk.
    pub fn log_size(&self, bytes: u64) {
        self.log_bytes.set(bytes);
    }

    /// Sets the remaining and the total lifetime of a listener's certificate, CA or CRL.
    pub fn certificate(&self, label: &'static str, left_s: i64, life_s: i64) {
        self.limits.certificates_left.get_or_create(&[("of", label)]).set(left_s);
        self.limits.certificates_life.get_or_create(&[("of", label)]).set(life_s);
    }

    /// Removes the series of a CA or CRL that is no longer configured.
    pub fn no_certificate(&self, label: &'static str) {
        self.limits.certificates_left.remove(&[("of", label)]);
        self.limits.certificates_life.remove(&[("of", label)]);
    }

    /// Sets the remaining lifetimes of the certificates of clients, by name.
    pub fn client_certificates(&self, left_s: Vec<(String, i64)>) {
        self.limits.set_clients(left_s);
    }

    /// Sets the size of the newest snapshot on disk.
    pub fn snapshot_size(&self, bytes: u64) {
        self.snapshot_bytes.set(bytes);
    }
}

pub(crate) fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

fn estimate_ratio(r: &mut Registry) -> Histogram {
    let help = "Ratio of estimated to actual wait time of granted waiters; 1 is exact";
    add(r, "wait_estimate_ratio", help, Histogram::new(exponential_buckets(0.125, 2.0, 8)))
}

fn disk_hung(r: &mut Registry) -> U64Gauge {
    zero(r, "disk_hung", "1 if the log has completed no sync for 10 s although entries wait")
}

fn links(r: &mut Registry) -> Family<LinkLabels, U64Gauge> {
    family(r, "link_up", &["from", "to"], "1 if this node can connect to another member")
}

/// Registers the counter of late writes. Each reason starts at zero, so that `increase` sees its
/// first write.
fn late_writes(r: &mut Registry) -> Family<Label, Counter> {
    let late_writes: Family<Label, Counter> = family(
        r,
        "late_writes",
        &["reason"],
        "Attempts to write that were stopped, so that they cannot affect a later holder. The node did \
         not send them, because the client had `disconnected` or the node had `paused`. Or a \
         disconnect `interrupted` them, and most of these were still applied. Or the leader rejected \
         them as `delayed`, and they were sent again if the client was still connected",
    );
    for reason in LateWriteReason::ALL {
        late_writes.get_or_create(&[("reason", reason.label())]).inc_by(0);
    }
    late_writes
}

impl Observer for Metrics {
    fn event(&self, event: &Event) {
        match &event.kind {
            EventKind::Granted { grant, .. } => {
                self.grants.inc();
                self.wait_seconds.observe(seconds(grant.waited_ms));
            }
            EventKind::Ended { ended, held_ms, .. } => {
                let label = [("how", labels::lease_end(ended.end_reason))];
                // Only a lease that was granted has a fencing token.
                if ended.token.is_some() {
                    self.leases_ended.get_or_create(&label).inc();
                    self.hold_seconds.observe(seconds(*held_ms));
                } else {
                    self.waiters_left.get_or_create(&label).inc();
                }
            }
            _ => {}
        }
    }

    fn outcome(&self, outcome: &Outcome) {
        let count = |rejection| {
            self.refusals.get_or_create(&[("reason", labels::rejection(rejection))]).inc();
        };
        match outcome {
            Outcome::Rejected(rejection) => count(rejection),
            // A lost lease counts as its release would.
            Outcome::FailureReported(leases) => {
                for lease in leases {
                    if let FailedLease::Rejected(rejection) = lease {
                        count(rejection);
                    }
                }
            }
            _ => {}
        }
    }

    fn leadership_began(&self) {
        self.leaderships.inc();
    }

    fn estimated(&self, estimated_ms: u64, waited_ms: u64) {
        // Add 1 ms to both values to avoid dividing by a wait of zero.
        let ratio = seconds(estimated_ms.saturating_add(1)) / seconds(waited_ms.saturating_add(1));
        self.estimate_ratio.observe(ratio);
    }

    fn replied(&self, error: &'static str, took: Duration) {
        self.protocols.redis_replies.get_or_create(&[("error", error)]).inc();
        self.protocols.redis_command_seconds.observe(took.as_secs_f64());
    }

    fn grant_unread(&self) {
        self.grants_unheard.inc();
    }

    fn late_write(&self, reason: LateWriteReason) {
        self.late_writes.get_or_create(&[("reason", reason.label())]).inc();
    }

    fn backup_confirmed(&self) {
        self.last_backup.set(unix_time().as_secs());
    }

    fn answered(&self, route: &'static str, status: u16, took: Duration) {
        self.protocols.requests.get_or_create(&ResponseLabels { route, status }).inc();
        self.protocols.request_seconds.observe(took.as_secs_f64());
    }
}
