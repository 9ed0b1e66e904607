//! Replication. Only this folder and its disk, the package `oarlock-storage`, name openraft.

pub mod applied;
pub mod batcher;
pub mod birth;
pub mod clock;
pub mod join;
pub mod presence;
mod purge;
pub mod replaced_cluster;
pub mod replicator;
pub mod settings;
mod size;
#[cfg(test)]
mod stepped_raft;
mod successors;
pub mod transport;
