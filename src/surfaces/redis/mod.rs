//! The Redis protocol, for clients that take locks with `SET key value NX PX ttl` and release them with a
//! compare-and-delete script.
//!
//! ```text
//!  connection ─> parse ─> dispatch ─┬─> plans ─> keys, structures ─> service
//!                                   ├─> script    EVAL: runs plans on the keys that it reads
//!                                   └─> clients   SUBSCRIBE, CLIENT LIST …
//! ```
//!
//! A key is the lock `redis/<database>/<key>`, held with its value as payload. No file imports a file that
//! imports it.

mod arguments;
mod clients;
mod connection;
mod dispatch;
mod error;
mod glob;
mod keys;
mod parse;
mod plans;
mod reply;
mod script;
mod session;
mod structures;

#[cfg(test)]
mod tests;

pub use connection::Redis;
