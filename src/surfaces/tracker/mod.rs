//! The locks of Tracker, which teams use to keep deployments and migrations apart.
//!
//! ```text
//!  surface: REST ─┬─────────────────────> locks ─> service::keys
//!                 ├─> grpc ──> protobuf       └─> document   a lock as Tracker describes it
//!                 └─> reflection
//! ```
//!
//! A lock is `tracker/<service>/<environment>/<resource>`, held with its document as payload, without expiry.

mod document;
mod error;
mod grpc;
mod locks;
mod protobuf;
mod reflection;
mod routes;

#[cfg(test)]
mod tests;

pub use routes::Tracker;
