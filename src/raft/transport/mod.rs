//! Messages between nodes: length-delimited frames over TCP, on a listener of their own.
//!
//! ```text
//!  openraft -> network ─┐                                      ┌─> raft_peer -> openraft
//!                       ├─> link -> frame ~~ stream ~~ frame -> inbound
//!  service  -> peers   ─┘                                      └─> handlers  -> service
//! ```
//! Each peer has three connections, so that nothing small waits behind something large: an ordered
//! stream for appends, one for control (votes, heartbeats, forwarded calls, beacons) and one for
//! snapshots. Each begins with a hello in which both sides identify themselves. A node of another
//! cluster, under another id, or with another instance than the membership knows is refused with a
//! reason before anything else is read. Then [`admission`] checks that neither side runs on a
//! copied or reverted disk. Every call has a deadline or ends when pings find that the
//! peer is gone. Every queue has a bound.
//!
//! Frames are not encrypted, and a hello proves no identity. The module `tls` adds both.

pub mod admission;
mod append_timeout;
mod bundle;
pub mod claims;
mod contact;
mod dial;
mod frame;
mod handshake;
mod heartbeat;
pub mod inbound;
pub mod levels;
mod link;
pub mod local;
pub mod network;
mod pace;
pub mod peers;
pub mod raft_peer;
mod receiving;
mod refusals;
pub mod rejection;
pub mod stream;
#[cfg(test)]
mod tests;
pub mod tls;
pub mod wire;

pub use network::NetworkFactory;
pub use peers::Peers;
pub use wire::Beacon;
