//! The peer transport: framed RPCs over TCP, on a dedicated listener. One RPC costs about 10 µs of
//! CPU time, compared with 26 µs over HTTP/1.1 and 44 µs over HTTP/2.
//!
//! ```text
//! openraft -> network ─┐                                                  ┌─> raft_peer -> openraft
//!                      ├─> channel -> connection ~~ stream ~~ server -> session
//! service  -> peers   ─┘                                                  └─> handlers  -> service
//! ```
//!
//! # Connections
//!
//! A node opens three connections to each peer, to avoid head-of-line blocking: one for log
//! entries, one for snapshots, and a control connection for votes, heartbeats, forwarded client
//! requests and beacons. On a fourth, the [`reverse`] connection, a peer that cannot connect to this
//! node forwards its requests. Bootstrap and join requests use short-lived connections. [`wire`]
//! defines the messages.
//!
//! Every RPC either has a deadline or fails when pings show that the peer is unresponsive. Every
//! queue is bounded. `late_requests` keeps the leader from executing a write that a stalled link
//! has held back.
//!
//! # Handshake
//!
//! The dialer sends a *hello*, and the listener responds with a *welcome*. [`local_node`] rejects a
//! peer of another cluster, with an unexpected node id or instance id, or with an outdated [feature
//! level](feature_levels), before any request is read. [`verification`] then checks that neither side
//! runs on a cloned or reverted disk. A rejection is sent as text, and peers match parts of that
//! text, so those parts are protocol constants.
//!
//! Frames are not encrypted, and a hello is not authenticated. [`tls`] adds both.

mod append_pacing;
mod append_timeout;
mod channel;
pub(crate) mod cluster_query;
mod conflict_hint;
mod connection;
pub mod feature_levels;
pub mod foreign_cluster;
mod forward_batch;
mod frame;
pub mod handlers;
mod handshake;
mod heartbeat;
pub mod hung_disk;
mod late_requests;
pub mod local_node;
pub mod network;
pub mod peers;
pub mod raft_messages;
pub mod raft_peer;
mod reachability;
pub mod rejection;
mod rejection_log;
pub mod reverse;
pub mod server;
mod session;
mod snapshot_receiver;
pub mod stream;
#[cfg(test)]
mod tests;
mod timeout_history;
pub mod tls;
pub mod verification;
pub mod wire;

pub use network::NetworkFactory;
pub use peers::Peers;
pub use wire::Beacon;
