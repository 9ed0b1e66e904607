//! Reads requests from client connections. `serve` selects one of four modes from the bytes that
//! the client sends.
//!
//! ```text
//!  serve ─┬─> fast_path    hot requests, one at a time, without hyper ─┐
//!         ├─> multiplexed  hot requests, concurrently ─────────────────┴─> handlers::fast_dispatch
//!         ├─> hyper_path   all other HTTP/1.1 requests ─┐
//!         └─> http2_path   HTTP/2, for gRPC clients ────┴─> routes
//! ```
//!
//! The hot requests are acquire, release, renew and inspect. A connection starts on the fast path,
//! which parses and responds to them without the overhead of hyper and axum. `fast_events` adds the
//! event stream of a waiting acquire. A connection leaves the fast path at most once and never returns:
//!
//! - A request for `/v1/calls` with `Upgrade: oarlock-calls` switches to `multiplexed`.
//! - The HTTP/2 preface switches to `http2_path`, if a mounted protocol needs it.
//! - Any other request switches to `hyper_path`.
//!
//! The fast path is skipped if tracing is enabled, and for connections above the listener's limit,
//! which are served only for urgent requests, such as health probes and renewals.
//!
//! All modes watch for a disconnect while a request is running, so that a client that has timed out
//! is not granted a lock. `net::disconnect` defines when a client counts as disconnected.
//! `closing` decides which response is the last one of its connection.

mod closing;
mod fast_events;
mod fast_parser;
mod fast_path;
mod http2_path;
mod hyper_path;
mod hyper_stream;
mod multiplexed;
mod serve;
mod upgrade;
