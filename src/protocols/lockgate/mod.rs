//! The HTTP protocol of lockgate, a Go locking library, and of werf's synchronization server, which
//! has the same lock operations.
//! ```text
//!  routes ─┬─> wire    JSON with the semantics of Go's decoder
//!          └─> locks ─> service
//! ```
//!
//! # Mapping to locks
//!
//! A lock is named `lockgate/<namespace>/<name>` or `werf/<client id>/<name>`. It is an ordinary
//! shared or exclusive lock with a TTL of 10 s, and its lease id is the `uuid` in the client's
//! handle.
//!
//! There are three operations: `acquire`, `renew-lease` and `release`. An acquire never joins the
//! queue. If the lock is held, it fails with "should wait" and the client polls.
//!
//! # Errors
//!
//! A failed lock operation returns `200 OK` with a message in the `err` field. Clients compare this
//! message byte for byte to decide whether to retry, to give up, or to treat the lock as lost. The
//! strings in `locks` are therefore part of the protocol.
//!
//! Only denied, malformed and unroutable requests get an HTTP error status.

mod locks;
mod routes;
mod wire;

#[cfg(test)]
mod tests;

pub use routes::Lockgate;
