//! The requests of operators, and what a node reports about itself.
//!
//! - [`tokens`], [`issuers`], `schedules`: credentials, issuers of JWTs and scheduled freezes.
//! - `advertise`: join requests and address changes.
//! - [`backups`]: backups, which a node serves from its own disk.
//! - [`status`]: readiness, leadership and the inputs of metrics.
//! - [`lineage`]: whether a client's cluster ID is this cluster's, or an ancestor's.
//! - `client_queries`, `usage`: collect data about the clients of all nodes.

mod advertise;
pub mod backups;
mod client_queries;
pub mod issuers;
pub mod lineage;
mod schedules;
pub mod status;
pub mod tokens;
mod usage;
