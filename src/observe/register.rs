//! Type aliases and helpers for registering metrics.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

pub(crate) type U64Gauge = Gauge<u64, AtomicU64>;

/// A label set with a single name-value pair.
pub(crate) type Label = [(&'static str, &'static str); 1];

/// Registers a metric, and returns a handle to it.
pub(crate) fn add<M: Metric + Clone>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    metric: M,
) -> M {
    registry.register(name, help, metric.clone());
    metric
}

/// Registers a metric that starts at zero, and returns a handle to it.
pub(crate) fn zero<M: Metric + Clone + Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    add(registry, name, help, M::default())
}
