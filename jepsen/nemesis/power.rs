//! A power cut: processes are killed during a sync. Their unsynced writes are lost, either all of
//! them or torn at sector boundaries.

use std::time::Duration;

use oarlock_jepsen::random::Chance;

use super::{is_new, someone};
use crate::cluster::Cluster;

const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// The most checks for unsynced data. Under another fault there may be no writes at all.
const LOOKS_MAX: usize = 100;

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
    held_before: &[i64],
) -> Result<(String, Vec<usize>, u64), String> {
    let (role, targets) = someone(cluster, chance, "all", cluster.machines()).await;
    for &node in &targets {
        cluster.orders(node)?.give("sync", "holds")?;
    }
    let mut lost = 0;
    for _ in 0..LOOKS_MAX {
        tokio::time::sleep(LOOK_PAUSE).await;
        let mut held = targets.iter().copied();
        // Unsynced bytes count only once a sync is held, because the cut must hit a sync.
        if !held.any(|node| is_new(cluster.said(node, "syncs_held"), held_before[node])) {
            continue;
        }
        lost = targets.iter().map(|&node| cluster.said(node, "unsynced_bytes")).sum::<i64>();
        if lost > 0 {
            break;
        }
    }
    for &node in &targets {
        cluster.kill(node)?;
        cluster.orders(node)?.withdraw("sync")?;
    }
    let lost = u64::try_from(lost).unwrap_or(0);
    cluster.lost_bytes += lost;
    Ok((format!("power of {role} cut, {lost} bytes not synced"), targets, lost))
}
