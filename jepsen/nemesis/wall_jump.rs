//! Fault: makes each node's wall clock jump by a different number of hours. This may change
//! displayed times, but must not change any result.

use oarlock_prove::random::Rng;

use super::{POLL_INTERVAL, POLLS_MAX};
use crate::cluster::Cluster;

const HOUR_MS: i64 = 3_600_000;

pub(super) fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>, Vec<i64>), String> {
    // Include a joining node, because it may soon become leader. A leaving node is excluded.
    let mut targets = cluster.members();
    targets.extend(cluster.joining());
    let mut jumped_ms = Vec::new();
    for &node in &targets {
        let hours = i64::try_from(1 + rng.below(48)).unwrap_or(1);
        let sign = if rng.below(2) == 0 { 1 } else { -1 };
        // The random part makes every jump different.
        let more = i64::try_from(rng.below(HOUR_MS.unsigned_abs())).unwrap_or(0);
        let jump_ms = sign * (hours * HOUR_MS + more);
        cluster.failpoints(node)?.set("wall_ms", &jump_ms)?;
        jumped_ms.push(jump_ms);
    }
    Ok(("wall clocks jump by hours".to_owned(), targets, jumped_ms))
}

/// Waits for evidence of the jump, then resets the clocks.
///
/// Only the leader reads the wall clock, when it creates entries, so evidence from one target is
/// enough. The value must match exactly, because a former leader may still report an earlier jump.
pub(super) async fn heal(
    cluster: &mut Cluster,
    targets: &[usize],
    jumped_ms: &[i64],
) -> Result<(), String> {
    for &node in targets {
        cluster.launch_if_down(node)?;
    }
    for _ in 0..POLLS_MAX {
        for (&node, jump_ms) in targets.iter().zip(jumped_ms) {
            if cluster.reported(node, "wall_ms") == *jump_ms {
                return targets
                    .iter()
                    .try_for_each(|&node| cluster.failpoints(node)?.clear("wall_ms"));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err("no node read a wall clock that had jumped".to_owned())
}
