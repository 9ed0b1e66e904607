//! Checks whether the source cluster of a restore is still running.
//!
//! Both clusters would grant the same locks, and the restored one would tell the source's nodes to
//! exit when they connect to it. If an operator forgets to stop the source, or forgets `--drill`,
//! either harms production. A restored node therefore looks for the source before it installs its
//! state, and exits if the source still has a quorum.

use futures_util::future::join_all;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::restore::SourceCluster;

use crate::startup::peer_check::NodeRejectedError;
use crate::startup::replaced_members::responder_id;
use crate::transport::cluster_query::{QueryReply, query_cluster};
use crate::transport::local_node::LocalNode;
use crate::transport::stream::Connector;

/// Fails if a quorum of the source cluster's voters responds at their old addresses.
///
/// `local` is the restored node. Addresses of the new cluster's own members are not queried.
pub async fn check_stopped(
    source: &SourceCluster,
    local: &LocalNode,
    connector: &dyn Connector,
) -> Result<(), NodeRejectedError> {
    let mut voters = source.voters.clone();
    voters.retain(|(_, old_address)| {
        !local.first_members.iter().any(|(_, new_address)| new_address == old_address)
    });

    let queries =
        voters.iter().map(|(id, address)| query_voter(connector, local.node_id, *id, address));
    let mut running_at = Vec::new();
    for ((_, address), reply) in voters.iter().zip(join_all(queries).await) {
        let is_source = match reply {
            Some(QueryReply::Cluster(id)) => id == Some(source.cluster_id),
            // Only the voter's own host has its address and its certificate.
            Some(QueryReply::CertificateOnly) => true,
            None => false,
        };
        if is_source {
            running_at.push(address.as_str());
        }
    }

    if running_at.len() <= source.voters.len() / 2 {
        return Ok(());
    }
    Err(NodeRejectedError(format!(
        "the source cluster of this restore, {:032x}, is still running at {}, and both clusters \
         would grant the same locks. The restored state is kept, and this node starts once those \
         nodes are stopped, but it lacks every lock and freeze since the backup. To keep them, stop \
         those nodes, empty the data directories of the new ones, and restore with --from-node. To \
         test a backup, restore it into empty directories with --drill",
        source.cluster_id,
        running_at.join(", ")
    )))
}

/// Queries a voter, or the node that has replaced it at its address since the backup. Returns
/// `None` if no node responds.
async fn query_voter(
    connector: &dyn Connector,
    own_id: NodeId,
    voter_id: NodeId,
    address: &str,
) -> Option<QueryReply> {
    let error = match query_cluster(connector, own_id, voter_id, address).await {
        Ok(reply) => return Some(reply),
        Err(error) => error,
    };
    let replacement_id = responder_id(&error, voter_id)?;
    query_cluster(connector, own_id, replacement_id, address).await.ok()
}
