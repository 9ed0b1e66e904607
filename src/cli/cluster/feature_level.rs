//! Reports whether an operator has pinned the feature level of a cluster.

use oarlock_client::wire::{Cluster, Level};
use tokio::time::timeout;

use crate::cli::cluster::diagnosis::NODE_DEADLINE;
use crate::cli::cluster::global_args::GlobalArgs;

/// Queries the feature level from the node that returned `cluster`. Returns `None` on any error,
/// for example from a node of an earlier release.
pub(crate) async fn level_of(globals: &GlobalArgs, cluster: &Cluster) -> Option<Level> {
    // The address that the member advertises may be unreachable from here, so it is used only if
    // it is also one of the endpoints.
    let responder = cluster.members.iter().find(|member| member.id == cluster.node_id);
    let client = match responder {
        Some(member) if globals.addresses().contains(&member.api_address) => {
            globals.client_at(&member.api_address, NODE_DEADLINE)
        }
        Some(_) | None => globals.client(),
    };

    let response = timeout(NODE_DEADLINE, client.level()).await.ok()?;
    response.ok()
}

/// Describes the members that pin the level, if they prevent it from rising.
pub(crate) fn held(level: &Level) -> Option<String> {
    if level.held_by.is_empty() || level.level >= level.highest {
        return None;
    }

    let nodes: Vec<String> =
        level.held_by.iter().map(|pin| format!("node {}", pin.node_id)).collect();
    Some(format!(
        "feature level {} of {}, pinned by `behaviour_level_max` on {}: to finish the upgrade, \
         remove that setting and restart\n",
        level.level,
        level.highest,
        nodes.join(", ")
    ))
}
