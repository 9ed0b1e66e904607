//! Renders the metrics of individual locks, which `GET /v1/metrics` serves for a prefix.
//!
//! Each scrape computes them from the replicated state and the history. A node counts nothing, so
//! all nodes report the same values, also after a restart.

use std::fmt;

use oarlock_core::query::lock_summaries::{LockSummaries, LockSummary};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::metrics::seconds;
use crate::register::MetricDescription;

/// A metric that has at most one series for each lock.
struct LockGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&LockSummary) -> Option<f64>,
}

const GAUGES: [LockGauge; 7] = [
    LockGauge {
        name: "oarlock_lock_held",
        help: "1 if the lock has a holder",
        value: |lock| Some(f64::from(lock.held_since_wall_ms.is_some())),
    },
    LockGauge {
        name: "oarlock_lock_held_since_timestamp_seconds",
        help: "Time at which the oldest holder got the lock",
        value: |lock| lock.held_since_wall_ms.map(seconds),
    },
    LockGauge {
        name: "oarlock_lock_waiters",
        help: "Requests in the queue of the lock",
        value: |lock| u32::try_from(lock.waiter_count).ok().map(f64::from),
    },
    LockGauge {
        name: "oarlock_lock_frozen",
        help: "1 if a freeze blocks new grants",
        value: |lock| Some(f64::from(lock.is_frozen)),
    },
    LockGauge {
        name: "oarlock_lock_kept",
        help: "1 if the lock is kept after a failure",
        value: |lock| Some(f64::from(lock.is_kept)),
    },
    LockGauge {
        name: "oarlock_lock_last_run_timestamp_seconds",
        help: "End of the last run, or its start if it has failed and still holds the lock",
        value: |lock| lock.last_run.as_ref().map(|run| seconds(run.wall_ms())),
    },
    LockGauge {
        name: "oarlock_lock_last_success_timestamp_seconds",
        help: "Time at which a client last released the lock without reporting a failure",
        value: |lock| lock.success_wall_ms.map(seconds),
    },
];

const RESULT_NAME: &str = "oarlock_lock_last_run_result";
const RESULT_HELP: &str = "1 for the result of the last run";
const TRUNCATED_NAME: &str = "oarlock_lock_metrics_truncated";
const TRUNCATED_HELP: &str = "1 if the prefix has too many locks, so that some are omitted";

/// Returns the metrics in the `OpenMetrics` text format.
pub fn render(summaries: LockSummaries) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(LockCollector(summaries)));

    let mut rendered = String::new();
    // Writing to a string cannot fail.
    let _ = text::encode(&mut rendered, &registry);
    rendered
}

/// Lists the metrics, for their reference page.
pub fn descriptions() -> Vec<MetricDescription> {
    let describe = |name: &str, labels, help: &str| MetricDescription {
        name: name.to_owned(),
        kind: MetricType::Gauge.as_str().to_owned(),
        labels,
        help: help.to_owned(),
    };
    let mut metrics = Vec::from(GAUGES.map(|gauge| describe(gauge.name, &["lock"], gauge.help)));
    metrics.push(describe(RESULT_NAME, &["lock", "result"], RESULT_HELP));
    metrics.push(describe(TRUNCATED_NAME, &[], TRUNCATED_HELP));
    metrics
}

#[derive(Debug)]
struct LockCollector(LockSummaries);

impl Collector for LockCollector {
    /// Writes the metrics of each lock, and whether the list of locks is truncated. A lock without
    /// a value for a gauge gets no series. The encoder escapes the lock names in the labels.
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let LockSummaries { locks, is_truncated } = &self.0;
        for LockGauge { name, help, value } in GAUGES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for lock in locks {
                if let Some(value) = value(lock) {
                    metric.encode_family(&[("lock", lock.name.as_str())])?.encode_gauge(&value)?;
                }
            }
        }

        let mut metric =
            encoder.encode_descriptor(RESULT_NAME, RESULT_HELP, None, MetricType::Gauge)?;
        for lock in locks {
            if let Some(run) = &lock.last_run {
                let labels = [("lock", lock.name.as_str()), ("result", run.result().as_str())];
                // The result is in the label, so the value is always 1.
                metric.encode_family(&labels)?.encode_gauge(&1.0)?;
            }
        }

        let mut metric =
            encoder.encode_descriptor(TRUNCATED_NAME, TRUNCATED_HELP, None, MetricType::Gauge)?;
        metric.encode_gauge(&f64::from(*is_truncated))
    }
}
