//! Tests of the alerting rules, dashboards, traces and the web UI.

pub(crate) mod alerts;
mod backups;
mod dashboards;
mod lock_alerts;
#[cfg(feature = "otel")]
mod traces;
mod web_ui;
