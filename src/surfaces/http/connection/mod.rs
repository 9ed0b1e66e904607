//! The four ways to serve a connection. `serve` chooses one by the first bytes.
//!
//! ```text
//!  serve ─┬─> fast_path    frequent requests, one after the other, without hyper ─┐
//!         ├─> shared_path  frequent requests of many tasks, side by side ─────────┴─> calls::frequent
//!         ├─> hyper_path   all else over HTTP/1.1, for the rest of the connection ─┐
//!         └─> http2_path   HTTP/2, for gRPC clients ───────────────────────────────┴─> routes
//! ```

mod fast_path;
mod fast_parser;
mod http2_path;
mod hyper_path;
mod serve;
mod multiplexed;
mod hyper_stream;
mod upgrade;
