//! Raft replication for an oarlock node, built on openraft.
//!
//! This crate is internal to oarlock and has no stable API. Applications use `oarlock-client`.
//!
//! It implements the service's `Replicator` trait and contains no lock rules. Only this crate and
//! `oarlock_storage` depend on openraft.
//!
//! ```text
//! service --propose--> replicator --> batcher --> openraft --> log, state machine (storage)
//!                                        |            |
//!                                   lease clock   transport <--> peers
//! ```
//!
//! - [`startup`] gives a node its identity, by bootstrapping a cluster or by joining one, and stops
//!   a node that its cluster rejects.
//! - [`settings`] configures and starts openraft.
//! - [`replicator`] tracks leadership, serves proposals and reads, and changes the membership.
//! - [`batcher`] timestamps commands and packs them into log entries.
//! - [`clock`] has the lease clock, which stands still while the cluster has no leader with a
//!   quorum.
//! - [`transport`] carries Raft RPCs, snapshots and forwarded client requests between nodes.
//!
//! # Terms
//!
//! The *leader lease* is the time after a quorum's acknowledgement during which followers vote for
//! no other candidate. It equals the maximum election timeout. It drives elections and the lease
//! clock, but linearizable reads do not rely on it: they confirm leadership with a quorum.
//!
//! A *feature level* is a version of the replicated rules. Settings and messages call it the
//! behaviour level. An *incarnation* is one run of a node's process. An *instance id* is a random
//! id that a data directory receives with its identity.

pub mod batcher;
pub mod clock;
pub mod convert;
mod entry_size;
#[cfg(test)]
mod openraft_tests;
pub mod random;
pub mod replicator;
pub mod settings;
pub mod startup;
#[cfg(test)]
mod test_raft;
pub mod transport;
