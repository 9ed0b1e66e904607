//! Networking code that all client protocols share.
//!
//! A node runs one listener for each client address. The listener owns everything below the
//! protocol: accepting connections, the connection limit and graceful shutdown. [`tcp`] adds
//! keep-alive and TLS. The listener passes each connection to a [`protocol::Protocol`]. Protocols
//! that run over HTTP do not need a listener. They implement [`http::HttpProtocol`], and the native
//! API forwards their path prefixes to them.
//! ```text
//!  listener ─> TLS ─> Protocol: the native API (`http`), or `redis`
//!                        └─> HttpProtocol: `lockgate`, `terraform`, `tracker`
//! ```
//!
//! This module depends on no particular protocol. The `node` package chooses the protocol of each
//! listener.
//!
//! # Connections
//!
//! [`connections`] charges each connection to an identity, and evicts idle ones at a limit.
//!
//! A lock that is granted to a client that has disconnected stays held until its TTL expires, so
//! dead clients have to be detected early. Three modules cooperate:
//!
//! - `disconnect` decides whether the client is still there, and cancels its requests if it is not.
//! - `timeouts` limits how long a client may stay idle, take to send a request head, or leave a
//!   response unread.
//! - [`slow_reader`] relaxes the write timeout for backups and watches, on which no lock depends.
//!
//! New work must not delay Raft, or the renewals on open connections. `handshakes` runs TLS handshakes
//! on threads of their own, and `turns` makes a connection with a pipeline yield.
//!
//! # Requests
//!
//! - `body_reader` reads a large body piece by piece.
//! - `credentials` extracts the access token or the client certificate.
//! - [`csrf`] rejects requests that another website makes a browser send.
//! - `names` converts URL paths and the keys of other protocols to lock names.
//! - `owner` builds the owner string for clients of other protocols.

mod arrivals;
pub(crate) mod body_reader;
pub mod connections;
pub(crate) mod credentials;
pub mod csrf;
pub(crate) mod disconnect;
mod handshakes;
pub mod http;
pub mod listener;
pub(crate) mod names;
pub(crate) mod owner;
pub mod protocol;
pub mod slow_reader;
pub mod starting;
pub(crate) mod stopwatch;
pub mod tcp;
#[cfg(test)]
pub(crate) mod test_clients;
#[cfg(test)]
pub(crate) mod test_identities;
pub(crate) mod timeouts;
mod turns;
