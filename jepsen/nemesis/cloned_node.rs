//! Starts a copy of the disk of one node at another address, while the node itself runs on. One of the two has to end, and
//! it has to be the copy: the node started first.

use std::fs;
use std::time::{Duration, Instant};

use oarlock_jepsen::random::Chance;

use super::disk_rollback::{copy, follower};
use crate::cluster::Cluster;

/// How long the copy may take to find out what it is.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<(String, Vec<usize>), String> {
    let node = follower(cluster, chance).await;
    let data = cluster.data(node);
    let copied = data.with_extension("copy");
    cluster.kill(node)?;
    copy(&data, &copied)?;
    cluster.launch_if_down(node)?;
    cluster.wait_ready().await?;
    let mut twin = cluster.launch_copy(node, &copied)?;
    let until = Instant::now() + PATIENCE;
    while twin.runs() && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (ended, log) = (twin.exit(), twin.log_since(0));
    twin.kill().and_then(|()| fs::remove_dir_all(&copied)).map_err(|error| error.to_string())?;
    if ended.and_then(|status| status.code()) != Some(2) || !log.contains("it is a copy") {
        return Err(format!("a copy of node {node} ended with {ended:?}:\n{log}"));
    }
    Ok(("copy of follower".to_owned(), vec![node]))
}
