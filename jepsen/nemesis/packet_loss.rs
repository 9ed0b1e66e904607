//! Fault: drops packets between all nodes at random, so that TCP retransmits them late.

use crate::cluster::Cluster;

const LOST_PERCENT: u64 = 33;

pub(super) fn inject(cluster: &Cluster) -> Result<(String, Vec<usize>), String> {
    let (nodes, network) = (cluster.connected(), cluster.links());
    for &one in &nodes {
        for &other in nodes.iter().filter(|node| **node != one) {
            network.lose(one, other, LOST_PERCENT)?;
        }
    }
    Ok((format!("{LOST_PERCENT} % loss"), nodes))
}
