//! Detects a leader that has a quorum and still cannot commit, and makes it step down.
//!
//! Heartbeats are small and have a connection of their own. With a wrong MTU they pass while every
//! large append is lost, so the leader keeps its lease and the whole cluster is down. The leader
//! therefore watches its log: if entries are pending and none is applied for some seconds, it
//! reports a stall, which fails readiness on all nodes. If the stall continues, it stops its
//! heartbeats, and the other voters elect a leader among themselves.
//!
//! Slow disks are not a stall, because another leader would be no faster. The threshold grows with
//! the time that the previous commit took.

use std::time::Duration;

use oarlock_storage::mutex::lock;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::{RaftReplicator, own_leader_id};
use crate::clock;

/// Shortest time without a commit that is reported as a stall.
const STALL_MIN: Duration = Duration::from_secs(3);

/// Time between reporting a stall and stepping down.
const STEP_DOWN_AFTER: Duration = Duration::from_secs(2);

/// Number of leader leases for which a node that has stepped down does not campaign. The others
/// need one lease to notice the silence, and an election timeout if their first attempts fail.
const STEP_DOWN_LEASES: u32 = 3;

/// Time for which a slow commit raises the threshold.
const LATENCY_RETENTION: Duration = Duration::from_mins(1);

/// Time for which an ended stall stays visible, so that `doctor` and Prometheus see it even
/// though the cluster recovered within seconds.
const REPORT_RETENTION: Duration = Duration::from_mins(5);

/// Measures for how long the leader's log has not advanced.
#[derive(Default)]
pub(super) struct StallDetector {
    /// The applied index since which entries have been pending, and when that began.
    pending: Option<(u64, Instant)>,
    /// The duration of the previous wait for the disks, and when it ended.
    latency: Option<(Duration, Instant)>,
    /// The duration of the current stall, if there is one.
    stalled_for: Option<Duration>,
    last_stalled_at: Option<Instant>,
}

impl StallDetector {
    /// Takes one sample. `blocked_at` is the applied index if this node leads a quorum and has
    /// unapplied entries. Returns by how much the wait exceeds the threshold.
    fn observe(
        &mut self,
        blocked_at: Option<u64>,
        base: Duration,
        now: Instant,
    ) -> Option<Duration> {
        if let Some((_, since)) = self.pending.take_if(|(index, _)| Some(*index) != blocked_at) {
            // A stall says nothing about the speed of the disks.
            self.latency = self.stalled_for.is_none().then_some((now - since, now));
        }
        self.stalled_for = None;
        let (_, since) = *self.pending.get_or_insert((blocked_at?, now));
        let recent = self.latency.filter(|(_, at)| now - *at < LATENCY_RETENTION);
        let threshold = base + recent.map_or(Duration::ZERO, |(latency, _)| 2 * latency);
        let overdue = (now - since).checked_sub(threshold)?;
        (self.stalled_for, self.last_stalled_at) = (Some(now - since), Some(now));
        Some(overdue)
    }

    /// Ends the current stall, because this node no longer leads.
    fn end_stall(&mut self) {
        self.pending = None;
        self.latency = None;
        self.stalled_for = None;
    }

    /// Returns the duration of the current stall, if there is one.
    pub(super) fn stalled_for(&self) -> Option<Duration> {
        self.stalled_for
    }

    /// Returns whether this node stalled as leader within the last five minutes.
    pub(super) fn stalled_recently(&self) -> bool {
        self.last_stalled_at.is_some_and(|at| clock::timer_now() - at < REPORT_RETENTION)
    }
}

impl RaftReplicator {
    /// Watches the commits of this node while it leads. Never returns.
    pub(super) async fn watch_commits(&self) {
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let blocked_at = self.blocked_at();
            let mut base = STALL_MIN.max(3 * self.leader_lease);
            if !self.leadership.borrow().serving_here {
                // A new leader has no commit to go by, but it has just synced its vote.
                base += 2 * *lock(&self.vote_sync_time);
            }
            let (was_stalled, overdue) = {
                let mut detector = lock(&self.stall_detector);
                let was_stalled = detector.stalled_for.is_some();
                (was_stalled, detector.observe(blocked_at, base, clock::timer_now()))
            };
            let Some(overdue) = overdue else { continue };
            if !was_stalled {
                tracing::error!(
                    "this leader cannot commit although a quorum acknowledges its heartbeats; \
                     check the MTU of its network and the disks of the members"
                );
            }
            if overdue >= STEP_DOWN_AFTER {
                self.step_down().await;
            }
        }
    }

    /// Returns the applied index if this node leads a quorum and has unapplied entries.
    fn blocked_at(&self) -> Option<u64> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        own_leader_id(&vote, self.node_id)?;
        let watched = self.raft.data_metrics();
        let data = watched.borrow_watched();
        let quorum_age = clock::age_of(data.last_quorum_acked?.into_inner());
        let is_pending = data.last_applied < data.last_log && quorum_age <= self.leader_lease;
        is_pending.then(|| data.last_applied.map_or(0, |id| id.index))
    }

    /// Gives up leadership if the other voters can form a quorum without this node. They need one,
    /// because this node's log is longer and it will vote for none of them.
    ///
    /// The successor cannot catch up, so the transfer itself fails. It still stops the heartbeats,
    /// and an ordinary election follows. This node has the longest log and would win that election,
    /// so it stays out of it.
    async fn step_down(&self) {
        let voters = self.members().iter().filter(|member| member.voter).count();
        let successors = self.successors();
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let is_transferring = *self.transferring.borrow() == own_leader_id(&vote, self.node_id);
        if successors.len() <= voters / 2 || is_transferring {
            return;
        }

        tracing::warn!("stepping down as leader, because this node cannot commit");
        self.update_election_blocks(|blocks| blocks.is_stepping_down = true);
        // The transfer fails only if this node is stopping.
        let _ = self.trigger_transfer(successors[0]).await;
        lock(&self.stall_detector).end_stall();
        tokio::time::sleep(STEP_DOWN_LEASES * self.leader_lease).await;
        self.update_election_blocks(|blocks| blocks.is_stepping_down = false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one sample per second, and returns the seconds at which a stall is reported.
    fn stalls(samples: &[Option<u64>]) -> Vec<u64> {
        let (mut detector, start) = (StallDetector::default(), clock::timer_now());
        let at = |second| start + Duration::from_secs(second);
        let samples = (0..).zip(samples);
        let stalled = samples.filter(|(s, it)| detector.observe(**it, STALL_MIN, at(*s)).is_some());
        stalled.map(|(second, _)| second).collect()
    }

    #[test]
    fn stall_is_reported_when_pending_entries_are_not_applied() {
        assert_eq!(stalls(&[None; 9]), [0; 0], "an idle leader");
        assert_eq!(stalls(&[1, 2, 3, 4, 5, 6].map(Some)), [0; 0], "a busy leader");
        assert_eq!(stalls(&[Some(1), Some(1), Some(1), Some(1), Some(1), None]), [3, 4]);
    }

    #[test]
    fn slow_commit_raises_the_threshold_but_stall_does_not() {
        assert_eq!(stalls(&[1, 1, 2, 2, 2, 2, 2, 2, 3].map(Some)), [0; 0]);
        assert_eq!(stalls(&[1, 1, 1, 1, 2, 2, 2, 2].map(Some)), [3, 7]);
    }
}
