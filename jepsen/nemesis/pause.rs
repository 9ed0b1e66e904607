//! Fault: pauses processes with SIGSTOP, as if their host were suspended.

use std::time::Duration;

use oarlock_prove::random::Rng;
use tokio::time::{Instant, sleep_until};

use super::pick_targets;
use crate::cluster::Cluster;
use crate::wait_for;

/// Minimum duration of a pause: longer than the maximum election timeout plus the election itself.
const LENGTH_MIN: Duration = Duration::from_millis(1_500);

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let majority = cluster.members().len() / 2 + 1;
    let (role, targets) = pick_targets(cluster, rng, "majority", majority).await;
    for &node in &targets {
        cluster.signal(node, "STOP")?;
        wait_for(&format!("node {node} to stop"), || cluster.is_stopped(node)).await?;
    }
    Ok((format!("pause {role}"), targets))
}

pub(super) async fn heal(
    cluster: &Cluster,
    targets: &[usize],
    started: Instant,
) -> Result<(), String> {
    sleep_until(started + LENGTH_MIN).await;
    targets.iter().try_for_each(|&node| cluster.signal(node, "CONT"))
}
