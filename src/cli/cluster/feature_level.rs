//! Reports whether an operator has pinned the feature level of a cluster.

use oarlock_client::wire::Level;

use crate::cli::cluster::diagnosis::NODE_DEADLINE;
use crate::cli::cluster::global_args::GlobalArgs;

/// Queries the feature level from one node, preferably the leader: only the leader reports the pins
/// of all members. Returns `None` on any error.
pub(crate) async fn level_at(globals: &GlobalArgs, address: &str) -> Option<Level> {
    globals.client_at(address, NODE_DEADLINE).level().await.ok()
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
