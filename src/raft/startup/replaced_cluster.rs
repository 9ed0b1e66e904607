//! Checks whether the source cluster of a restore is still running.
//!
//! A restored cluster tells the nodes of its source cluster to exit when they return, because both
//! clusters would grant the same locks. An operator who restores a backup for a drill opts out with
//! `--drill`. If the flag is forgotten and the drill runs at the address of a production member,
//! production would stop. So the restored node first looks for the source cluster, and a cluster
//! that still has a quorum is left alone.

use std::sync::Arc;

use futures_util::future::join_all;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::restore::SourceCluster;

use crate::transport::Peers;
use crate::transport::local_node::{LocalNode, REJECTED_BY_PEER};
use crate::transport::stream::Connector;

/// Returns whether a quorum of the source cluster's voters responds at their old addresses.
///
/// `local` is the restored node. Addresses of the new cluster's own members are not probed.
pub async fn is_running(
    source: &SourceCluster,
    local: &LocalNode,
    connector: Arc<dyn Connector>,
) -> bool {
    let is_reused = |address: &String| local.first_members.iter().any(|(_, at)| at == address);
    let voters: Vec<(NodeId, String)> =
        source.voters.iter().filter(|(_, address)| !is_reused(address)).cloned().collect();
    let peers = Peers::new(LocalNode::new(local.node_id, voters.clone(), None), connector);
    let probes = join_all(voters.iter().map(|(id, _)| peers.probe(*id))).await;
    let responsive = probes.into_iter().filter(|probe| match probe {
        Ok(reply) => reply.identity.as_ref().is_some_and(|it| it.cluster_id == source.cluster_id),
        // A node rejects a probe that carries its own id, or the id of a removed member.
        Err(error) => error.to_string().contains(REJECTED_BY_PEER),
    });
    responsive.count() > source.voters.len() / 2
}
