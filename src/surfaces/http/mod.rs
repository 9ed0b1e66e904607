//! The native API: JSON over HTTP, on every node.
//!
//! ```text
//!  connection ─> routes ─> auth ─> calls ─> app ─> service
//!                   └─> beside: other protocols over HTTP
//! ```
//!
//! `wire` reads requests and writes answers for all of them. No file imports a file that imports it.

mod app;
mod service_calls;
mod auth;
mod mounts;
mod handlers;
mod connection;
mod error_context;
mod ui;
mod request;
mod route;
mod routes;
mod batch;
mod wire;

#[cfg(test)]
mod tests;

pub use app::{App, MetricsPage};
pub use mounts::Surfaces;
pub use routes::Api;
