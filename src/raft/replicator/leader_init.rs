//! Begins a leadership: what a new leader does before it serves.

use std::time::Duration;

use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::ProposeError;
use oarlock_storage::types::CommittedLeaderId;
use openraft::async_runtime::WatchReceiver;

use super::RaftReplicator;

/// Pause before the first entry of a leadership is proposed again after a refusal.
const BEGIN_RETRY: Duration = Duration::from_millis(20);

impl RaftReplicator {
    /// Waits for the blank entry of this leadership, starts the lease clock from the state machine,
    /// and has `DetachAll` applied. The caller drops this future when the leadership changes.
    pub(super) async fn begin(&self, leader: CommittedLeaderId) {
        let mut metrics = self.raft.data_metrics();
        loop {
            let applied = metrics.borrow_watched().last_applied;
            if applied.is_some_and(|id| *id.committed_leader_id() == leader) {
                break;
            }
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        loop {
            let (base, level) = self.machine.with(|machine| (machine.now(), machine.level()));
            self.peers.local.levels.applied(level);
            if base == LeaseTime(0) {
                self.await_builds().await;
            }
            match self.batcher.begin(leader, base, level).await {
                Ok(Ok(_)) => {
                    self.compare_first().await;
                    return self.batcher.open(leader);
                }
                // Leadership is already being transferred to another node.
                Ok(Err(ProposeError::NotLeader(Some(to)))) if to != self.node_id => {
                    self.batcher.end();
                    self.offered.send_replace(Some(leader));
                    return std::future::pending().await;
                }
                Ok(Err(_)) | Err(_) => self.batcher.end(),
            }
            tokio::time::sleep(BEGIN_RETRY).await;
        }
    }

    /// Waits until the first leader of a new cluster has heard which build each member runs. The log then
    /// begins at the level of this build, and a node that says it is ready refuses no command for it.
    async fn await_builds(&self) {
        let all_know = async {
            while self.batcher.known_to_all() < self.peers.local.levels.aim() {
                tokio::time::sleep(self.heartbeat_interval / 4).await;
            }
        };
        // A member that died at once, or runs an older build, must not keep the others from serving.
        let _ = tokio::time::timeout(2 * self.leader_lease, all_know).await;
    }
}
