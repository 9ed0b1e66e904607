//! Checks whether the source cluster of a restore is still running.
//!
//! A restored cluster tells the nodes of its source cluster to exit when they return, because both
//! clusters would grant the same locks. An operator who restores a backup for a drill opts out with
//! `--drill`. If the flag is forgotten and the drill runs at the address of a production member,
//! production would stop. So the restored node first looks for the source cluster, and a cluster
//! that still has a quorum is left alone.

use std::io;
use std::sync::Arc;

use futures_util::future::join_all;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::restore::SourceCluster;

use crate::transport::Peers;
use crate::transport::local_node::{LocalNode, REJECTED_BY_PEER};
use crate::transport::stream::Connector;
use crate::transport::wire::ProbeReply;

/// Returns whether a quorum of the source cluster's voters responds at their old addresses.
///
/// `local` is the restored node. Addresses of the new cluster's own members are not probed.
pub async fn is_running(
    source: &SourceCluster,
    local: &LocalNode,
    connector: Arc<dyn Connector>,
) -> bool {
    let mut voters: Vec<(NodeId, String)> = source.voters.clone();
    voters.retain(|(_, old_address)| {
        !local.first_members.iter().any(|(_, new_address)| new_address == old_address)
    });

    // Probe without an identity, because the voters reject a node of another cluster.
    let prober = LocalNode::new(local.node_id, voters.clone(), None);
    let peers = Peers::new(prober, connector);
    let results = join_all(voters.iter().map(|(id, _)| peers.probe(*id))).await;

    let running_count = results.iter().filter(|result| is_from_voter(source, result)).count();
    running_count > source.voters.len() / 2
}

/// Returns whether the result of a probe shows a running node of the source cluster.
fn is_from_voter(source: &SourceCluster, result: &io::Result<ProbeReply>) -> bool {
    match result {
        Ok(reply) => {
            reply.identity.as_ref().is_some_and(|identity| identity.cluster_id == source.cluster_id)
        }
        // A node rejects a probe that carries its own id, or the id of a removed member.
        Err(error) => error.to_string().contains(REJECTED_BY_PEER),
    }
}
