//! Fault: simulates a power failure by killing nodes during an fsync. Their unsynced writes are
//! either lost entirely or torn at sector boundaries.

use std::time::Duration;

use oarlock_prove::random::Rng;

use super::{is_new, pick_targets};
use crate::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of checks for unsynced data. A concurrent fault may prevent all writes.
const POLLS_MAX: usize = 100;

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
    held_before: &[i64],
) -> Result<(String, Vec<usize>, u64), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    for &node in &targets {
        cluster.failpoints(node)?.set("sync", "holds")?;
    }
    let mut lost = 0;
    for _ in 0..POLLS_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut held = targets.iter().copied();
        // Count unsynced bytes only once an fsync is blocked, because the kill must interrupt one.
        if !held.any(|node| is_new(cluster.reported(node, "syncs_held"), held_before[node])) {
            continue;
        }
        lost = targets.iter().map(|&node| cluster.reported(node, "unsynced_bytes")).sum::<i64>();
        if lost > 0 {
            break;
        }
    }
    for &node in &targets {
        cluster.kill(node)?;
        cluster.failpoints(node)?.clear("sync")?;
    }
    let lost = u64::try_from(lost).unwrap_or(0);
    cluster.lost_bytes += lost;
    Ok((format!("power of {role} cut, {lost} bytes not synced"), targets, lost))
}
