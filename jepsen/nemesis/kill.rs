//! Fault: kills nodes with SIGKILL. Only fsynced data is guaranteed to survive.

use oarlock_prove::random::Rng;

use super::pick_targets;
use crate::cluster::Cluster;

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    for &node in &targets {
        cluster.kill(node)?;
    }
    Ok((format!("kill {role}"), targets))
}
