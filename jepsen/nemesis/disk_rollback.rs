//! Puts the disk of one node back to an older image. Its peers know what it has acknowledged since, and it must end. The
//! newest directory brings it back.
//!
//! In a fault injection build the whole machine goes back half of the time: the node then takes itself for the process that
//! ran before.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use oarlock_jepsen::random::Chance;

use super::refuses_to_start;
use crate::cluster::Cluster;

/// How long the node goes on after the image, so that it acknowledges more entries.
const LIFE: Duration = Duration::from_millis(500);

/// The number of the process before and after.
const PROCESS: &str = "process";

pub(super) fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let status = Command::new("cp").arg("-r").args([from, to]).status();
    let status = status.map_err(|error| format!("run cp: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("copy {}: {status}", from.display())) }
}

/// Picks a follower, because no other node knows what a leader has acknowledged to itself.
pub(super) async fn follower(cluster: &Cluster, chance: &mut Chance) -> usize {
    let nodes = cluster.members();
    let leader = cluster.leader_if_known().await.unwrap_or(nodes[0]);
    let at = nodes.iter().position(|node| *node == leader).unwrap_or(0);
    let shift = 1 + usize::try_from(chance.below(nodes.len() as u64 - 1)).unwrap_or(0);
    nodes[(at + shift) % nodes.len()]
}

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<(String, usize, PathBuf), String> {
    let node = follower(cluster, chance).await;
    let data = cluster.data(node);
    let (image, kept) = (data.with_extension("image"), data.with_extension("kept"));
    cluster.kill(node)?;
    copy(&data, &image)?;
    let part = match cluster.orders(node) {
        Ok(orders) if chance.below(2) == 0 => {
            orders.give(PROCESS, &chance.below(u64::MAX))?;
            "machine"
        }
        _ => "disk",
    };
    cluster.launch_if_down(node)?;
    cluster.wait_ready().await?;
    tokio::time::sleep(LIFE).await;
    cluster.kill(node)?;
    fs::rename(&data, &kept)
        .and_then(|()| fs::rename(&image, &data))
        .map_err(|error| format!("put an old image in the place of {}: {error}", data.display()))?;
    let logged = cluster.log_length(node);
    cluster.may_end(node, true);
    cluster.launch_if_down(node)?;
    // Waits for this before another fault can end the peers that know the newer state.
    refuses_to_start(cluster, node, logged, &["went back", "new id"]).await?;
    Ok((format!("{part} of follower went back"), node, kept))
}

/// Puts the newest directory back.
pub(super) fn end(cluster: &mut Cluster, node: usize, newest: &Path) -> Result<(), String> {
    let data = cluster.data(node);
    fs::remove_dir_all(&data)
        .and_then(|()| fs::rename(newest, &data))
        .map_err(|error| format!("restore {}: {error}", data.display()))?;
    if let Ok(orders) = cluster.orders(node) {
        orders.withdraw(PROCESS)?;
    }
    cluster.launch_if_down(node)?;
    cluster.may_end(node, false);
    Ok(())
}
