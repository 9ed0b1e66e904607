//! Fault: deletes the state store of one node, which must rebuild it from its snapshot and log.

use oarlock_prove::random::Rng;

use std::fs;

use super::pick_targets;
use crate::cluster::Cluster;

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "leader", 1).await;
    for &node in &targets {
        cluster.kill(node)?;
        let view = cluster.data(node).join("state");
        fs::remove_dir_all(&view).map_err(|error| format!("remove {}: {error}", view.display()))?;
    }
    Ok((format!("view of {role} lost"), targets))
}
