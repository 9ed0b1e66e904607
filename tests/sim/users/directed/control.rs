//! The access of an episode to the cluster. An episode is a task of a user process, so it queues
//! its actions, and the run performs them between two ticks.

use std::sync::{Arc, Mutex};

use oarlock_service::replicator::Leadership;
use tokio::sync::oneshot;

use crate::cluster::Cluster;
use crate::faults::{DIRECTED_KIND, Step};
use crate::trace::lock;

/// The time after which an episode stops waiting for a situation, and continues without it. Split
/// votes can delay an election for any time, so that is no violation.
const WAIT_MS_MAX: u64 = 5_000;

type Action = Box<dyn FnOnce(&mut Cluster) + Send>;

/// The queue of actions. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct ClusterControl(Arc<Mutex<Vec<Action>>>);

impl ClusterControl {
    /// Performs the actions that were queued since the last call.
    pub(crate) fn run_actions(&self, cluster: &mut Cluster) {
        let actions = std::mem::take(&mut *lock(&self.0));
        for action in actions {
            action(cluster);
        }
    }

    /// Runs a function on the cluster, which takes one tick.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut Cluster) -> T + Send + 'static,
    ) -> T {
        let (sender, receiver) = oneshot::channel();
        lock(&self.0).push(Box::new(move |cluster| drop(sender.send(action(cluster)))));
        receiver.await.expect("the run performs every action")
    }

    pub(super) async fn step(&self, step: Step) {
        self.with(move |cluster| {
            let fault = cluster.common.coverage.plan(DIRECTED_KIND);
            cluster.step(fault, &step);
        })
        .await;
    }

    pub(super) async fn heal(&self) {
        self.with(Cluster::heal).await;
    }

    /// Waits until the condition holds, for at most [`WAIT_MS_MAX`], and returns whether it does.
    pub(super) async fn wait_until(
        &self,
        condition: impl Fn(&Cluster) -> bool + Copy + Send + 'static,
    ) -> bool {
        for _ in 0..WAIT_MS_MAX {
            if self.with(move |cluster| condition(cluster)).await {
                return true;
            }
        }
        false
    }

    /// Returns the leadership of the one of these nodes that serves as leader, if any does.
    pub(super) async fn leadership_among(&self, nodes: &[u64]) -> Option<Leadership> {
        let nodes = nodes.to_vec();
        self.with(move |cluster| {
            let known = nodes.iter().map(|node| leadership_of(cluster, *node));
            known.filter(|leadership| leadership.serving_here).max_by_key(|it| it.term)
        })
        .await
    }

    /// Waits until one of these nodes serves as leader, for at most [`WAIT_MS_MAX`].
    pub(super) async fn wait_for_leader(&self, nodes: &[u64]) -> Option<Leadership> {
        for _ in 0..WAIT_MS_MAX {
            if let Some(leadership) = self.leadership_among(nodes).await {
                return Some(leadership);
            }
        }
        None
    }

    /// Makes the leader commit entries until it has purged those that the other node needs next.
    /// Returns whether it has, so that the node can catch up only with a snapshot.
    pub(super) async fn purge_log_beyond(&self, leader: u64, node: u64) -> bool {
        self.wait_until(move |cluster| {
            let next_index = |node| cluster.process(node).last_log().map_or(0, |id| id.index + 1);
            // The log keeps the entries since the second-latest snapshot. The purge also waits for
            // the appends to the node to time out, and further entries would only cost time.
            if next_index(leader) < next_index(node) + 4 * cluster.common.snapshot_log_entries {
                cluster.process(leader).propose();
            }
            cluster.process(leader).purged_index() > next_index(node)
        })
        .await
    }
}

/// Returns what a node knows about the leader, which is nothing while the node is down.
pub(super) fn leadership_of(cluster: &Cluster, node: u64) -> Leadership {
    cluster.listeners.service(node).map_or_default(|(_, service)| service.leadership())
}
