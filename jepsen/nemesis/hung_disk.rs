//! Fault: the disk of the leader completes no sync, until another node has taken over.

use std::time::Duration;

use oarlock_jepsen::poll::Poller;

use super::{set_failpoint, slow_disk};
use crate::cluster::Cluster;

/// A disk counts as hung after 10 s. The rest is for the transfer on a busy host.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(1);

/// What a node logs when it considers its disk hung.
const LOG_PHRASE: &str = "the disk of this node is hung";

pub(super) async fn inject(cluster: &mut Cluster) -> Result<(String, Vec<usize>), String> {
    let leader = cluster.leader_if_known().await.ok_or("no node leads")?;
    set_failpoint(cluster, &[leader], slow_disk::FAILPOINT, &"holds")?;

    let poller = Poller::new(TRANSFER_TIMEOUT);
    while cluster.leader_if_known().await.is_none_or(|current| current == leader) {
        if !poller.pause().await {
            return Err(format!("node {leader} leads with a hung disk"));
        }
    }
    Ok(("disk of the leader hangs".to_owned(), vec![leader]))
}

/// Returns how often the nodes have considered their disks hung.
pub(crate) fn count_reports(cluster: &Cluster) -> usize {
    let logs = (0..cluster.machines()).map(|node| cluster.log_since(node, 0));
    logs.map(|log| log.matches(LOG_PHRASE).count()).sum()
}
