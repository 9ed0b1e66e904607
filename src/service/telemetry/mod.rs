//! The service's interfaces to metrics, the audit log and distributed tracing.
//!
//! Telemetry is often visible to more people than the locks are, so secrets and arbitrary client
//! input must stay out of it. Labels are constants, and spans accept only a fixed set of
//! attributes.
//!
//! - [`observer`]: the hooks that the node implements for metrics and the audit log.
//! - [`labels`]: the released names of outcomes and rejections.
//! - [`traces`]: the OpenTelemetry exporter, which is a no-op without the `otel` feature.
//! - `span_attributes`: selects what each step of a request records in its span.

pub mod labels;
pub mod observer;
pub(crate) mod span_attributes;
pub mod traces;
