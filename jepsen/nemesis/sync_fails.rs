//! Fault: makes every fsync fail. The state of the disk is then unknown, so the node must exit
//! immediately, and recover from the disk's contents when it restarts.

use oarlock_prove::random::Rng;

use super::{POLL_INTERVAL, POLLS_MAX, pick_targets};
use crate::cluster::Cluster;

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    for &node in &targets {
        cluster.may_exit(node, true);
        cluster.failpoints(node)?.set("sync", "fails")?;
    }
    Ok((format!("syncs of {role} fail"), targets))
}

/// Restarts each node as soon as it has exited.
///
/// Waiting for all nodes first could deadlock. A leader whose followers are all down writes
/// nothing, so its fsync fails only after some of them are back.
pub(super) async fn heal(cluster: &mut Cluster, targets: &[usize]) -> Result<(), String> {
    let mut left = targets.to_vec();
    for _ in 0..POLLS_MAX {
        for node in std::mem::take(&mut left) {
            // If another fault killed the node, its fsync fails when it restarts.
            cluster.launch_if_killed(node)?;
            if cluster.runs(node) {
                left.push(node);
            } else {
                restart_failed_node(cluster, node).await?;
            }
        }
        if left.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let log = cluster.log_since(left[0], 0);
    Err(format!("nodes {left:?} run on with syncs that fail:\n{log}"))
}

async fn restart_failed_node(cluster: &mut Cluster, node: usize) -> Result<(), String> {
    let code = cluster.wait_for_exit(node).await?;
    let failed = cluster.failpoints(node)?.evidence("syncs_failed");
    if code == 0 || failed == 0 {
        let log = cluster.log_since(node, 0);
        return Err(format!("node {node} ended with {code} after {failed} failed syncs:\n{log}"));
    }
    cluster.failpoints(node)?.clear("sync")?;
    cluster.launch_if_down(node)?;
    cluster.may_exit(node, false);
    Ok(())
}
