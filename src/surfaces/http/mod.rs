//! The native API: JSON over HTTP, on every node.
//!
//! ```text
//!  connection ─> routes ─> auth ─> calls ─> app ─> service
//!                   └─> beside: other protocols over HTTP
//! ```
//!
//! `wire` reads requests and writes answers for all of them. No file imports a file that imports it.

mod app;
mod asking;
mod auth;
mod beside;
mod calls;
mod connection;
mod explain;
mod page;
mod request;
mod route;
mod routes;
mod together;
mod wire;

#[cfg(test)]
mod tests;

pub use app::{App, MetricsPage};
pub use beside::Surfaces;
pub use routes::Api;
