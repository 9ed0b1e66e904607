//! SIGKILL: only synced data is sure to survive.

use oarlock_jepsen::random::Chance;

use super::someone;
use crate::cluster::Cluster;

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = someone(cluster, chance, "all", cluster.machines()).await;
    for &node in &targets {
        cluster.kill(node)?;
    }
    Ok((format!("kill {role}"), targets))
}
