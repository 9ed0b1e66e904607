//! Fault: starts a clone of a follower, from a copy of its disk and at another address, while the
//! original is running. Two processes must not share a node id. The original started first, so the
//! clone must detect the conflict and exit.

use std::fs;
use std::time::Duration;

use oarlock_jepsen::poll::Poller;
use oarlock_prove::random::Rng;

use super::disk_rollback::{copy, follower};
use crate::cluster::Cluster;

/// Maximum time for the clone to detect the conflict.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let node = follower(cluster, rng).await;
    let data = cluster.data(node);
    let copied = data.with_extension("copy");
    cluster.kill(node)?;
    copy(&data, &copied)?;
    cluster.launch_if_down(node)?;
    cluster.wait_ready().await?;
    let mut clone = cluster.launch_copy(node, &copied)?;
    let poller = Poller::new(TIMEOUT);
    while clone.runs() && poller.pause().await {}
    let (ended, log) = (clone.exit(), clone.log_since(0));
    clone.kill().and_then(|()| fs::remove_dir_all(&copied)).map_err(|error| error.to_string())?;
    if let Some(crash) = clone.crash() {
        return Err(format!("the copy of node {node} crashed: {crash}"));
    }
    if ended.and_then(|status| status.code()) != Some(2) || !log.contains("it is a copy") {
        return Err(format!("a copy of node {node} ended with {ended:?}:\n{log}"));
    }
    Ok(("copy of follower".to_owned(), vec![node]))
}
