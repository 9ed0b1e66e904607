//! Fault: a rolling restart. Each node in sequence is stopped with SIGTERM and started again.

use crate::cluster::Cluster;

pub(super) async fn inject(cluster: &mut Cluster) -> Result<(String, Vec<usize>), String> {
    let mut restarted = Vec::new();
    for node in cluster.members() {
        // Skip nodes that another fault has paused or is stopping. They cannot shut down in time.
        if cluster.is_stopped(node) || cluster.is_exit_allowed(node) || !cluster.runs(node) {
            continue;
        }
        cluster.terminate(node).await?;
        cluster.launch_if_down(node)?;
        restarted.push(node);
    }
    Ok(("rolling restart".to_owned(), restarted))
}
