//! Gives a starting node its identity, and keeps it out of the cluster if that would be unsafe.
//!
//! Raft is safe only if a node id always refers to the same disk, and if there is only one cluster.
//! A starting node therefore takes one of three paths, which [`join::StartingNode`] selects:
//!
//! | stored identity | join token | path                                                      |
//! |-----------------|------------|-----------------------------------------------------------|
//! | yes             | ignored    | restart, after a handshake with the members               |
//! | no              | yes        | [`join`] a running cluster under the token's node id      |
//! | no              | no         | [`bootstrap`] a cluster with the other initial members    |
//!
//! A restore takes precedence over a join token, on the restored node and on those that it probes.
//!
//! Node ids are never reused. A host that lost its disk has also lost its vote, so it cannot return
//! under its old id and has to join under a new one. The configuration of other nodes may still
//! list the old id at that address, which `replaced_members` resolves.
//!
//! [`peer_check`] performs the handshake on restart. It also stops a running node that turns out to
//! be removed, reverted, or part of a cluster that another one has superseded.
//!
//! After a restore, [`replaced_cluster`] stops the restored node if its source cluster is still
//! running.

pub mod bootstrap;
pub mod join;
pub mod peer_check;
pub mod replaced_cluster;
mod replaced_members;
