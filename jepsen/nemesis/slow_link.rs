//! Fault: adds latency to all links, or to the links of one node.

use std::time::Duration;

use oarlock_prove::random::Rng;

use super::pick_targets;
use crate::cluster::Cluster;

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    // The longest delays exceed the election timeout.
    let delay = Duration::from_millis(20 + rng.below(1_200));
    for &one in &targets {
        for other in cluster.connected().into_iter().filter(|&node| node != one) {
            cluster.links().slow(one, other, delay)?;
            cluster.links().slow(other, one, delay)?;
        }
    }
    Ok((format!("links of {role} take {delay:?}"), targets))
}
