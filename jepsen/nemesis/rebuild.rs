//! Deletes the state view of one node. The node rebuilds it from its log and snapshots.

use oarlock_jepsen::random::Chance;

use std::fs;

use super::someone;
use crate::cluster::Cluster;

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = someone(cluster, chance, "leader", 1).await;
    for &node in &targets {
        cluster.kill(node)?;
        let view = cluster.data(node).join("state");
        fs::remove_dir_all(&view).map_err(|error| format!("remove {}: {error}", view.display()))?;
    }
    Ok((format!("view of {role} lost"), targets))
}
