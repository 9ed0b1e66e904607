//! Fault: rolls back a follower's disk to an earlier image. Its peers have tracked the entries that
//! it acknowledged since, so the node must detect the rollback and exit. Healing restores the
//! latest data directory.
//!
//! With a fault injection build, half of these faults simulate a restored VM snapshot instead: the
//! node also keeps the identity of its previous process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use oarlock_prove::random::Rng;

use super::expect_startup_failure;
use crate::cluster::Cluster;

/// Time for which the node runs after the image is taken, so that it acknowledges more entries.
const RUN_AFTER_IMAGE: Duration = Duration::from_millis(500);

/// The failpoint that fixes the process identity, so that it is the same before and after the
/// rollback.
const PROCESS: &str = "process";

pub(super) fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let status = Command::new("cp").arg("-r").args([from, to]).status();
    let status = status.map_err(|error| format!("run cp: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("copy {}: {status}", from.display())) }
}

/// Picks a random follower. The leader is unsuitable, because no peer tracks the entries that it
/// has acknowledged to itself.
pub(super) async fn follower(cluster: &Cluster, rng: &mut Rng) -> usize {
    let nodes = cluster.members();
    let leader = cluster.leader_if_known().await.unwrap_or(nodes[0]);
    let at = nodes.iter().position(|node| *node == leader).unwrap_or(0);
    let shift = 1 + usize::try_from(rng.below(nodes.len() as u64 - 1)).unwrap_or(0);
    nodes[(at + shift) % nodes.len()]
}

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, usize, PathBuf), String> {
    let node = follower(cluster, rng).await;
    let data = cluster.data(node);
    let (image, kept) = (data.with_extension("image"), data.with_extension("kept"));
    cluster.kill(node)?;
    copy(&data, &image)?;
    let part = match cluster.failpoints(node) {
        Ok(failpoints) if rng.below(2) == 0 => {
            failpoints.set(PROCESS, &rng.below(u64::MAX))?;
            "machine"
        }
        _ => "disk",
    };
    cluster.launch_if_down(node)?;
    cluster.wait_ready().await?;
    tokio::time::sleep(RUN_AFTER_IMAGE).await;
    cluster.kill(node)?;
    fs::rename(&data, &kept)
        .and_then(|()| fs::rename(&image, &data))
        .map_err(|error| format!("put an old image in the place of {}: {error}", data.display()))?;
    let logged = cluster.log_length(node);
    cluster.may_exit(node, true);
    cluster.launch_if_down(node)?;
    // Wait here, before another fault can kill the peers that have seen the newer state.
    expect_startup_failure(cluster, node, logged, &["went back", "new ID"]).await?;
    Ok((format!("{part} of follower went back"), node, kept))
}

/// Restores the latest data directory and restarts the node.
pub(super) fn heal(cluster: &mut Cluster, node: usize, newest: &Path) -> Result<(), String> {
    let data = cluster.data(node);
    fs::remove_dir_all(&data)
        .and_then(|()| fs::rename(newest, &data))
        .map_err(|error| format!("restore {}: {error}", data.display()))?;
    if let Ok(failpoints) = cluster.failpoints(node) {
        failpoints.clear(PROCESS)?;
    }
    cluster.launch_if_down(node)?;
    cluster.may_exit(node, false);
    Ok(())
}
