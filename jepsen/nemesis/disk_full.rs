//! Fault: fills the disk. When free space falls below its reserve, a node grants no new locks. With
//! no space at all, it exits. It must recover once there is free space again.

use std::time::Duration;

use oarlock_prove::random::Rng;

use super::{POLL_INTERVAL, POLLS_MAX, is_new, pick_targets};
use crate::cluster::Cluster;

/// Free space in the "nearly full" variant: below the reserve, but enough to keep running.
const NEARLY_BYTES: u64 = 4 * 1024 * 1024;

/// A node checks its disk every second, and releases its reserve if the disk is full. After this
/// delay, the fault fills that space too.
const RESERVE_RELEASE_DELAY: Duration = Duration::from_millis(1_500);

/// An exit within this time after the disk was freed still belongs to the fault. A node reports a
/// failed write before it exits, and notices a cleared failpoint with a delay.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// Log messages that prove the fault's effect: the node detected low space, or a write failed
/// first.
const LOG_MESSAGES: [&str; 2] = ["the disk is nearly full", "No space left on device"];

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    let (how, left) = if rng.below(2) == 0 { ("nearly full", NEARLY_BYTES) } else { ("full", 0) };
    let logged = targets.iter().map(|&node| cluster.log_length(node)).collect();
    for &node in &targets {
        cluster.may_exit(node, true);
        fill(cluster, node, left)?;
    }
    if left == 0 {
        tokio::time::sleep(RESERVE_RELEASE_DELAY).await;
        targets.iter().try_for_each(|&node| fill(cluster, node, left))?;
    }
    Ok((format!("disk of {role} {how}"), targets, logged))
}

/// Fills the node's small disk. Without small disks, a failpoint simulates a full disk instead.
fn fill(cluster: &mut Cluster, node: usize, left: u64) -> Result<(), String> {
    match cluster.disks() {
        Some(disks) => disks.fill(node, left),
        None => cluster.failpoints(node)?.set("disk", "full"),
    }
}

/// Frees each disk as soon as its node has detected the fault.
///
/// Waiting for all nodes first could deadlock. A leader whose followers have all exited writes
/// nothing, so it detects its full disk only after some of them are back.
pub(super) async fn heal(
    cluster: &mut Cluster,
    targets: &[usize],
    logged: &[usize],
    rejected_writes: &[i64],
) -> Result<(), String> {
    let mut left: Vec<(usize, usize)> =
        targets.iter().copied().zip(logged.iter().copied()).collect();
    for _ in 0..POLLS_MAX {
        for (node, logged) in std::mem::take(&mut left) {
            // If another fault killed the node, it detects the full disk when it restarts.
            cluster.launch_if_killed(node)?;
            if has_detected(cluster, node, logged, rejected_writes[node]) {
                restore_space(cluster, node, logged).await?;
            } else {
                left.push((node, logged));
            }
        }
        if left.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (node, logged) = left[0];
    Err(format!("node {node} did not notice its full disk:\n{}", cluster.log_since(node, logged)))
}

fn has_detected(cluster: &mut Cluster, node: usize, logged: usize, rejected_writes: i64) -> bool {
    if cluster.disks().is_some() {
        let log = cluster.log_since(node, logged);
        return LOG_MESSAGES.iter().any(|words| log.contains(words));
    }
    is_new(cluster.reported(node, "writes_refused"), rejected_writes)
}

async fn restore_space(cluster: &mut Cluster, node: usize, logged: usize) -> Result<(), String> {
    match cluster.disks() {
        Some(disks) => disks.free(node)?,
        None => cluster.failpoints(node)?.clear("disk")?,
    }
    if cluster.runs(node) {
        tokio::time::sleep(EXIT_DELAY).await;

        // The node recovers during this delay, and a crash in its recovery must fail the run.
        if !cluster.runs(node) {
            let log = cluster.log_since(node, logged);
            cluster.may_exit(node, log.lines().any(is_exit_for_full_disk));
        }
    }
    cluster.launch_if_down(node)?;
    cluster.may_exit(node, false);
    Ok(())
}

/// Whether a log line says that a running or a starting node exits because its disk is full.
fn is_exit_for_full_disk(line: &str) -> bool {
    let is_exit =
        line.contains("exiting after a fatal storage error") || line.starts_with("oarlock: ");
    is_exit && (line.contains("No space left on device") || line.contains("no storage space"))
}
