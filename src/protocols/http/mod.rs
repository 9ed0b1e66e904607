//! The native API: JSON over HTTP. Every node serves it, together with the web UI.
//!
//! A handler parses a request, turns it into a command or query, calls the service and encodes the
//! result. It makes no decision about locks. The service forwards the command to the leader, so
//! handlers are the same on leaders and followers.
//!
//! # Path of a request
//!
//! ```text
//!  connection ─┬─> fast path, multiplexed ─> auth ─┐
//!              │                                   ├─> handlers ─> service_calls ─> service
//!              └─> hyper ─┬─> routes ──────> auth ─┘
//!                         └─> mounts: other protocols over HTTP
//! ```
//!
//! 1. `connection` reads requests. Acquire, release, renew and inspect make up most of the
//!    traffic and have a fast path that bypasses hyper and axum. Clients can also upgrade to a
//!    multiplexed connection, whose commands are proposed in batches.
//! 2. `cluster_id` rejects a request that is meant for another cluster. `routes` maps each path to
//!    its handler and to the actions that the caller needs.
//! 3. `auth` authenticates the caller and checks those actions before the body is read.
//! 4. `handlers` has one file per resource. Each handler gets an [`App`], which holds the service
//!    and the caller, and uses the helpers in `service_calls`.
//! 5. `wire` parses names, query strings and bodies, and encodes responses.
//!
//! # Errors
//!
//! Every error response is an `ApiError`, sent as `application/problem+json`. It has a stable
//! `type` from `wire::problems` and an `outcome`: `not_done` if the request certainly had no
//! effect, and `unknown` if it may have been applied or may still be. `error_context` adds details
//! such as the freezes that cover a lock.
//!
//! # Streams
//!
//! A watch, a hold and, on request, a waiting acquire respond with server-sent events. The
//! connection drives the stream, so a disconnect drops the code that produces the events.
//!
//! The modules import each other without cycles.

mod app;
mod auth;
mod cluster_id;
mod connection;
mod error_context;
mod frame_cache;
mod handlers;
mod methods;
mod mounts;
mod request;
mod route;
mod routes;
mod service_calls;
mod starting;
mod ui;
mod wire;

#[cfg(test)]
mod tests;

pub use app::{App, RenderMetricsFn};
pub use mounts::MountedProtocols;
pub use routes::Api;
pub use starting::respond_while_starting;
