//! Fault: restarts one node with an empty data directory. The node has lost its Raft vote and could
//! vote twice in a term, so it must refuse to start. Healing restores the directory.

use std::fs;
use std::path::PathBuf;

use oarlock_prove::random::Rng;

use super::{expect_startup_failure, pick_targets};
use crate::cluster::Cluster;

/// The temporary path of a wiped node's data directory, and the length of its log output before the
/// fault.
pub(crate) struct MovedDataDir {
    kept: PathBuf,
    logged: usize,
}

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, usize, MovedDataDir), String> {
    let (role, targets) = pick_targets(cluster, rng, "leader", 1).await;
    let node = targets[0];
    cluster.kill(node)?;
    let (data, logged) = (cluster.data(node), cluster.log_length(node));
    let aside = MovedDataDir { kept: data.with_extension("kept"), logged };
    fs::rename(&data, &aside.kept)
        .and_then(|()| fs::create_dir(&data))
        .map_err(|error| format!("wipe {}: {error}", data.display()))?;
    cluster.may_exit(node, true);
    cluster.launch_if_down(node)?;
    Ok((format!("disk of {role} wiped"), node, aside))
}

pub(super) async fn heal(
    cluster: &mut Cluster,
    node: usize,
    aside: &MovedDataDir,
) -> Result<(), String> {
    expect_startup_failure(cluster, node, aside.logged, &["must not vote", "new ID"]).await?;
    let data = cluster.data(node);
    fs::remove_dir_all(&data)
        .and_then(|()| fs::rename(&aside.kept, &data))
        .map_err(|error| format!("restore {}: {error}", data.display()))?;
    cluster.launch_if_down(node)?;
    cluster.may_exit(node, false);
    Ok(())
}
