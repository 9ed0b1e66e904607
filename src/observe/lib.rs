//! Observability of an oarlock node: Prometheus metrics and the audit log.
//!
//! This crate is internal to oarlock. Its API may change in any release. Metric names and the
//! format of audit lines are released.
//!
//! - [`metrics`] implements the service's `Observer` and renders `/metrics`.
//! - [`lock_metrics`] renders the metrics of individual locks.
//! - [`audit`] writes a hash-chained record of lock operations and administrative changes.
//! - [`stopwatch`] and [`date`] provide time for metrics and HTTP headers. Protocol adapters use
//!   them instead of reading a clock themselves.
//!
//! The crate has no global state. Each node owns its registry and audit log, so tests can run
//! multiple nodes in one process.

pub mod audit;
pub mod date;
mod identities;
mod limits;
pub mod lock_metrics;
pub mod metrics;
mod process;
#[cfg(test)]
mod reference_tests;
mod register;
pub mod stopwatch;
