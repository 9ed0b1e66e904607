//! Fault: network partitions, which may be symmetric, one-way, in the shape of a ring, or depend
//! on who has opened a connection.

use std::time::Duration;

use oarlock_prove::random::Rng;

use super::pick_targets;
use crate::cluster::Cluster;

/// Maximum number of links to try: a few times the number of links between three nodes.
const LINKS_TRIED_MAX: usize = 10;

/// The rhythm of a flapping firewall. A block outlasts the timeout of a connection, and the gap lets
/// the follower open another.
const FLAPS: u32 = 4;
const BLOCKED_FOR: Duration = Duration::from_millis(3_500);
const OPEN_FOR: Duration = Duration::from_secs(1);

/// Cuts some nodes off from all others in both directions.
pub(super) async fn isolate(
    cluster: &Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let minority = (cluster.members().len() - 1) / 2;
    let (role, targets) = pick_targets(cluster, rng, "minority with leader", minority).await;
    let network = cluster.links();
    for inside in targets.iter().copied() {
        for outside in cluster.connected().into_iter().filter(|node| !targets.contains(node)) {
            network.cut(inside, outside)?;
            network.cut(outside, inside)?;
        }
    }
    Ok((format!("partition {role}"), targets))
}

/// Cuts all links from one node, or all links to it.
pub(super) async fn one_way(
    cluster: &Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "leader", 1).await;
    let mute = rng.below(2) == 0;
    let network = cluster.links();
    for one in targets.iter().copied() {
        for other in cluster.connected().into_iter().filter(|&node| node != one) {
            if mute {
                network.cut(one, other)?;
            } else {
                network.cut(other, one)?;
            }
        }
    }
    let how = if mute { "mute" } else { "deaf" };
    Ok((format!("{role} {how}"), targets))
}

/// Blocks all connections that one node opens to its peers, or all that they open to it.
pub(super) async fn firewall(
    cluster: &Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "leader", 1).await;
    let is_outbound = rng.below(2) == 0;
    for one in targets.iter().copied() {
        for other in cluster.connected().into_iter().filter(|&node| node != one) {
            let (dialer, listener) = if is_outbound { (one, other) } else { (other, one) };
            cluster.links().block_dials(dialer, listener)?;
        }
    }
    let how = if is_outbound { "opens" } else { "accepts" };
    Ok((format!("{role} {how} no connection"), targets))
}

/// Blocks the connections that the followers open to the leader, and lifts the block again and again.
/// The connections that the leader has opened always work, so all nodes must stay ready.
pub(super) async fn flapping_firewall(cluster: &Cluster) -> Result<(String, Vec<usize>), String> {
    let leader = cluster.leader_if_known().await.ok_or("no node leads")?;
    let followers: Vec<usize> = cluster.members().into_iter().filter(|&it| it != leader).collect();
    let block = || followers.iter().try_for_each(|&it| cluster.links().block_dials(it, leader));

    // A busy host can make a node unready at times, so only the last blocks count, and one suffices.
    let mut was_ready = false;
    for flap in 0..FLAPS {
        block()?;
        tokio::time::sleep(BLOCKED_FOR).await;
        was_ready |= flap >= FLAPS / 2 && are_ready(cluster, &followers).await;
        cluster.links().heal()?;
        tokio::time::sleep(OPEN_FOR).await;
    }
    if !was_ready {
        return Err("the followers were unready, although the leader could reach them".to_owned());
    }

    block()?;
    tokio::time::sleep(BLOCKED_FOR).await;
    Ok(("leader accepts connections only at times".to_owned(), vec![leader]))
}

async fn are_ready(cluster: &Cluster, nodes: &[usize]) -> bool {
    for &node in nodes {
        if !cluster.client(node).cluster().await.is_ok_and(|status| status.ready) {
            return false;
        }
    }
    true
}

/// Cuts one link of the leader.
///
/// Followers exchange almost no traffic, and the leader may change at any time. If the cut link
/// carries no traffic, it is probably not the leader's, so another is tried. If a concurrent fault
/// has stopped all traffic, the last cut stays, and healing determines whether it had an effect.
async fn link_of_the_leader(cluster: &Cluster) -> Result<(String, Vec<usize>), String> {
    let network = cluster.links();
    let mut tries = 0;
    loop {
        tries += 1;
        let nodes = cluster.connected();
        let leader = cluster.leader_if_known().await.unwrap_or(nodes[0]);
        let at = nodes.iter().position(|node| *node == leader).unwrap_or(0);
        let other = nodes[(at + 1) % nodes.len()];
        network.cut(leader, other)?;
        network.cut(other, leader)?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        if network.dropped()? > 0 || tries == LINKS_TRIED_MAX {
            return Ok(("link of the leader down".to_owned(), vec![leader, other]));
        }
        network.heal()?;
    }
}

/// Leaves each node only the links to its two neighbours. With three nodes, cuts one link of the
/// leader.
pub(super) async fn ring(cluster: &Cluster) -> Result<(String, Vec<usize>), String> {
    let (nodes, network) = (cluster.connected(), cluster.links());
    let count = nodes.len();
    if count == 3 {
        return link_of_the_leader(cluster).await;
    }
    for (one_at, &one) in nodes.iter().enumerate() {
        for (other_at, &other) in nodes.iter().enumerate() {
            let distance = (one_at + count - other_at) % count;
            if !matches!(distance, 0 | 1) && distance != count - 1 {
                network.cut(one, other)?;
            }
        }
    }
    Ok(("ring".to_owned(), nodes))
}
