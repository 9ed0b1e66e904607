//! The HTTP protocol of lockgate, and the synchronization server of werf, which has the same calls.
//!
//! ```text
//!  surface ─> wire    JSON as Go reads and writes it
//!         └─> locks ─> service
//! ```
//!
//! A lock is `lockgate/<namespace>/<name>` or `werf/<client id>/<name>`, with a lease of 10 s. Its lease id is
//! the `uuid` of the client's handle.

mod locks;
mod routes;
mod wire;

#[cfg(test)]
mod tests;

pub use routes::Lockgate;
