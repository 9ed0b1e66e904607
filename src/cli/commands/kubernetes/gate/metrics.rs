//! The Prometheus metrics of `oarlock gate`.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use super::GatedNamespace;
use crate::cli::output::time_format::now_ms;

/// Age of the last successful sync at which the state of a namespace counts as stale. The alert
/// `OarlockGateStale` uses the same threshold.
const STALE_AFTER_S: u64 = 60;

/// The results of the gate's syncs and checks of one namespace.
#[derive(Debug, Default)]
pub(super) struct SyncMetrics {
    /// Unix time of the last successful sync, or 0 before the first.
    synced_at_s: AtomicU64,
    is_frozen: AtomicU64,
    oarlock_errors: AtomicU64,
    kubernetes_errors: AtomicU64,
    /// Whether the policies protect the namespace, or `None` if the gate cannot check that.
    is_protected: Mutex<Option<bool>>,
}

impl SyncMetrics {
    pub(super) fn record_sync(&self, is_frozen: bool) {
        self.is_frozen.store(is_frozen.into(), Ordering::Relaxed);
        self.synced_at_s.store(now_ms() / 1_000, Ordering::Relaxed);
    }

    pub(super) fn record_oarlock_error(&self) {
        self.oarlock_errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_kubernetes_error(&self) {
        self.kubernetes_errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_protection(&self, is_protected: Option<bool>) {
        *self.is_protected.lock().unwrap_or_else(PoisonError::into_inner) = is_protected;
    }

    /// Returns the sample of `oarlock_gate_frozen`, which is unknown before the first sync.
    fn frozen(&self) -> Option<u64> {
        if load(&self.synced_at_s) == 0 {
            return None;
        }
        Some(load(&self.is_frozen))
    }

    /// Returns the sample of `oarlock_gate_protected`.
    fn protected(&self) -> Option<u64> {
        self.is_protected.lock().unwrap_or_else(PoisonError::into_inner).map(u64::from)
    }

    /// Returns true if the last successful sync is less than [`STALE_AFTER_S`] ago.
    pub(super) fn is_fresh(&self) -> bool {
        load(&self.synced_at_s) + STALE_AFTER_S > now_ms() / 1_000
    }
}

/// A metric with one sample for each namespace.
struct MetricFamily {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    /// Returns the value for a namespace, or `None` to omit the sample.
    sample: fn(&SyncMetrics) -> Option<u64>,
}

const FAMILIES: [MetricFamily; 5] = [
    MetricFamily {
        name: "oarlock_gate_frozen",
        kind: "gauge",
        help: "1 if the namespace was frozen at the last sync. Absent before the first sync.",
        sample: SyncMetrics::frozen,
    },
    MetricFamily {
        name: "oarlock_gate_protected",
        kind: "gauge",
        help: "1 if the admission policies apply to the namespace. Absent if the gate cannot check \
               that.",
        sample: SyncMetrics::protected,
    },
    MetricFamily {
        name: "oarlock_gate_last_sync_timestamp_seconds",
        kind: "gauge",
        help: "When the annotations were last known to match oarlock. 0 before the first sync.",
        sample: |metrics| Some(load(&metrics.synced_at_s)),
    },
    MetricFamily {
        name: "oarlock_gate_oarlock_errors_total",
        kind: "counter",
        help: "Syncs that failed to read the locks.",
        sample: |metrics| Some(load(&metrics.oarlock_errors)),
    },
    MetricFamily {
        name: "oarlock_gate_kubernetes_errors_total",
        kind: "counter",
        help: "Syncs that failed to read or patch the namespace.",
        sample: |metrics| Some(load(&metrics.kubernetes_errors)),
    },
];

/// Returns the metrics in Prometheus's text format. The label is `gated_namespace`, because
/// Prometheus uses `namespace` for the namespace of the gate's own pod.
pub(super) fn render(namespaces: &[GatedNamespace]) -> String {
    let mut text = String::new();
    for MetricFamily { name, kind, help, sample } in FAMILIES {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for namespace in namespaces {
            if let Some(value) = sample(&namespace.metrics) {
                let _ = writeln!(text, "{name}{{gated_namespace=\"{}\"}} {value}", namespace.name);
            }
        }
    }
    text
}

fn load(value: &AtomicU64) -> u64 {
    value.load(Ordering::Relaxed)
}
