//! Whether an operator holds the behaviour level of a cluster.

use oarlock_client::wire::{Cluster, Level};
use tokio::time::timeout;

use crate::cli::cluster::diagnosis::NODE_DEADLINE;
use crate::cli::cluster::global_args::Target;

/// Asks the node whose view this is. `None` if it does not tell, as a node of an earlier release.
pub(crate) async fn level_of(target: &Target, cluster: &Cluster) -> Option<Level> {
    let own = cluster.members.iter().find(|member| member.id == cluster.node_id);
    // An endpoint may have another address than the members know.
    let client = match own.filter(|member| target.addresses().contains(&member.api_address)) {
        Some(member) => target.client_at(&member.api_address, NODE_DEADLINE),
        None => target.client(),
    };
    timeout(NODE_DEADLINE, client.level()).await.ok()?.ok()
}

/// A line about the members that keep the level from rising, if there are some.
pub(crate) fn held(level: &Level) -> Option<String> {
    let holding = level.held_by.iter().map(|hold| format!("node {}", hold.node_id));
    let nodes = holding.collect::<Vec<_>>().join(", ");
    (!nodes.is_empty() && level.level < level.highest).then(|| {
        format!(
            "behaviour level {} of {}, held by `behaviour_level_max` of {nodes}: remove it there and restart to \
             finish the upgrade\n",
            level.level, level.highest
        )
    })
}
