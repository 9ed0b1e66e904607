//! Detects a leader that has a quorum and still cannot commit, and makes it step down.
//!
//! Heartbeats are small and have a connection of their own. With a wrong MTU they pass while every
//! large append is lost, so the leader keeps its lease and the whole cluster is down. The leader
//! therefore watches its log: if entries are pending and none is applied for some seconds, it
//! reports a stall, which fails readiness on all nodes. If the stall continues, it stops its
//! heartbeats, and the other voters elect a leader among themselves.
//!
//! Slow disks are not a stall, because another leader would be no faster. The threshold grows with
//! the time that the previous commit took, up to a bound.
//!
//! A quorum may need a snapshot before it can commit, as after a restore. That wait fails readiness
//! too, but the leader does not step down: its successor would have to send the snapshot again.

use std::time::Duration;

use oarlock_core::timing::DISK_WAIT_MAX;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::index_of;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::{RaftReplicator, own_leader_id, ticks_every};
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

/// The state of a leader that has a quorum and unapplied entries.
#[derive(Debug, Clone, Copy)]
struct PendingCommit {
    applied_index: u64,
    /// Whether every quorum includes a member that is receiving a snapshot.
    needs_snapshot: bool,
}

/// A wait for a commit that has exceeded the threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stall {
    /// The quorum is receiving a snapshot, or has just received one.
    Snapshot,
    /// Nothing explains the wait.
    Unexplained { overdue: Duration },
}

/// The leader's wait for the entry after `applied_index`.
#[derive(Debug, Clone, Copy)]
struct CommitWait {
    applied_index: u64,
    since: Instant,
    /// The time since which no snapshot explains the wait.
    unexplained_since: Instant,
}

/// Measures for how long the leader's log has not advanced.
#[derive(Default)]
pub(super) struct StallDetector {
    wait: Option<CommitWait>,
    /// The duration of the previous wait for the disks, and when it ended.
    latency: Option<(Duration, Instant)>,
    /// The duration of the current stall, if there is one.
    stalled_for: Option<Duration>,
    last_stalled_at: Option<Instant>,
}

impl StallDetector {
    /// Takes one sample, and returns the current stall. `pending` is `None` if no commit is due.
    /// `vote_sync_time` is how long the sync of this node's vote took, which is the only
    /// measurement of the disks that a new leader has.
    fn observe(
        &mut self,
        pending: Option<PendingCommit>,
        threshold_min: Duration,
        vote_sync_time: Duration,
        now: Instant,
    ) -> Option<Stall> {
        // The previous wait has ended if the log has advanced, or if nothing is pending any more.
        let pending_index = pending.map(|pending| pending.applied_index);
        if let Some(ended) = self.wait.take_if(|wait| Some(wait.applied_index) != pending_index) {
            // A stall says nothing about the speed of the disks.
            let was_stalled = self.stalled_for.is_some();
            self.latency = if was_stalled { None } else { Some((now - ended.since, now)) };
        }
        self.stalled_for = None;

        // Start or continue the wait for the pending commit.
        let PendingCommit { applied_index, needs_snapshot } = pending?;
        let recent_latency = self.recent_latency(now);
        let new_wait = CommitWait { applied_index, since: now, unexplained_since: now };
        let wait = self.wait.get_or_insert(new_wait);
        if needs_snapshot {
            wait.unexplained_since = now;
        }

        // Slow disks raise the threshold, because another leader would be no faster.
        let disk_wait = vote_sync_time.max(recent_latency);
        let threshold = threshold_min + 2 * disk_wait.min(DISK_WAIT_MAX);
        let waited = now - wait.since;
        if waited < threshold {
            return None;
        }
        self.stalled_for = Some(waited);

        // After the transfer of a snapshot, the leader has the usual time to commit.
        let unexplained_for = now - wait.unexplained_since;
        let Some(overdue) = unexplained_for.checked_sub(threshold) else {
            return Some(Stall::Snapshot);
        };
        // Only an unexplained stall shows as a recent stall in the cluster status. The caller steps
        // down if it is `overdue` for too long.
        self.last_stalled_at = Some(now);
        Some(Stall::Unexplained { overdue })
    }

    /// Returns the duration of the previous wait for a commit, or zero if none is recent.
    fn recent_latency(&self, now: Instant) -> Duration {
        match self.latency {
            Some((latency, measured_at)) if now - measured_at < LATENCY_RETENTION => latency,
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Returns the longer of the previous and the current wait for a commit.
    pub(super) fn commit_time(&self, now: Instant) -> Duration {
        let current_wait = self.wait.map(|wait| now - wait.since);
        self.recent_latency(now).max(current_wait.unwrap_or_default())
    }

    /// Ends the current stall, because this node no longer leads.
    fn end_stall(&mut self) {
        self.wait = None;
        self.latency = None;
        self.stalled_for = None;
    }

    /// Returns the duration of the current stall, if there is one.
    pub(super) fn stalled_for(&self) -> Option<Duration> {
        self.stalled_for
    }

    /// Returns whether this node stalled as leader within the last five minutes.
    pub(super) fn stalled_recently(&self) -> bool {
        self.last_stalled_at
            .is_some_and(|stalled_at| clock::timer_now() - stalled_at < REPORT_RETENTION)
    }
}

impl RaftReplicator {
    /// Watches the commits of this node while it leads. Never returns.
    pub(super) async fn watch_commits(&self) {
        let mut ticks = ticks_every(self.heartbeat_interval);
        // A lost quorum is not a stall, but takes one leader lease to detect. Three leave a margin.
        let threshold_min = STALL_MIN.max(3 * self.leader_lease);
        let mut previous_stall = None;
        loop {
            ticks.tick().await;
            let pending = self.pending_commit();

            // The time that the sync of its vote took tells a new leader how slow the disks are. A
            // leader that serves has committed, so it has a newer measurement.
            let is_serving = self.leadership.borrow().serving_here;
            let vote_sync_time =
                if is_serving { Duration::ZERO } else { *lock(&self.vote_sync_time) };
            let now = clock::timer_now();
            let stall =
                lock(&self.stall_detector).observe(pending, threshold_min, vote_sync_time, now);

            log_new_stall(previous_stall, stall);
            previous_stall = stall;

            // Let another voter lead if the stall persists. A stall that a snapshot transfer
            // explains is no reason, because the successor would have to send the snapshot again.
            if let Some(Stall::Unexplained { overdue }) = stall
                && overdue >= STEP_DOWN_AFTER
            {
                self.step_down().await;
            }
        }
    }

    /// Returns `None` unless this node leads a quorum and has unapplied entries.
    fn pending_commit(&self) -> Option<PendingCommit> {
        // Only a leader commits.
        let vote = self.raft.server_metrics().borrow_watched().vote;
        own_leader_id(&vote, self.node_id)?;

        // The borrow must end before `quorum_needs_snapshot`, because a second one can deadlock.
        let applied_index = {
            let metrics_watch = self.raft.data_metrics();
            let metrics = metrics_watch.borrow_watched();

            // Without a quorum no leader can commit, so that wait is not a stall.
            let quorum_age = clock::age_of(metrics.last_quorum_acked?.into_inner());
            let is_idle = metrics.last_applied >= metrics.last_log;
            if is_idle || quorum_age > self.leader_lease {
                return None;
            }
            index_of(metrics.last_applied)
        };
        Some(PendingCommit { applied_index, needs_snapshot: self.quorum_needs_snapshot() })
    }

    /// Returns whether the responsive voters form a quorum only with those that receive a snapshot.
    fn quorum_needs_snapshot(&self) -> bool {
        let followers = self.successors();
        let receiving_count =
            followers.iter().filter(|id| self.peers.is_sending_snapshot(**id)).count();

        // The leader itself is one of the voters that need no snapshot.
        let ready_count = followers.len() - receiving_count + 1;
        receiving_count > 0 && ready_count <= self.voter_ids().len() / 2
    }

    /// Gives up leadership if the other voters can form a quorum without this node. They need one,
    /// because this node's log is longer and it will vote for none of them.
    ///
    /// The successor cannot catch up, so the transfer itself fails. It still stops the heartbeats,
    /// and an ordinary election follows. This node has the longest log and would win that election,
    /// so it stays out of it.
    async fn step_down(&self) {
        let successors = self.successors();
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let is_transferring = *self.transferring.borrow() == own_leader_id(&vote, self.node_id);
        let others_have_quorum = successors.len() > self.voter_ids().len() / 2;
        if !others_have_quorum || is_transferring {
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

/// Logs a stall when it starts, and again if a snapshot no longer explains it.
fn log_new_stall(previous: Option<Stall>, current: Option<Stall>) {
    match (previous, current) {
        (None, Some(Stall::Snapshot)) => tracing::warn!(
            "this leader cannot commit until a quorum has installed its snapshot; if this lasts, \
             check the logs and the disks of the members"
        ),
        (None | Some(Stall::Snapshot), Some(Stall::Unexplained { .. })) => tracing::error!(
            "this leader cannot commit although a quorum acknowledges its heartbeats; check the \
             MTU of its network and the disks of the members"
        ),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one sample per second, and returns the seconds at which a stall is reported.
    fn stalls(samples: &[Option<u64>]) -> Vec<u64> {
        let (mut detector, start) = (StallDetector::default(), clock::timer_now());
        let mut stalled_at = Vec::new();
        for (second, index) in (0..).zip(samples) {
            let pending =
                index.map(|applied_index| PendingCommit { applied_index, needs_snapshot: false });
            let now = start + Duration::from_secs(second);
            if detector.observe(pending, STALL_MIN, Duration::ZERO, now).is_some() {
                stalled_at.push(second);
            }
        }
        stalled_at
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

    #[test]
    fn ever_slower_commits_raise_the_threshold_only_up_to_a_bound() {
        let commit_seconds = [2, 6, 14, 16];
        let commits = (1..).zip(commit_seconds);
        let samples: Vec<_> = commits.flat_map(|(index, took)| vec![Some(index); took]).collect();
        assert_eq!(stalls(&samples), [2 + 6 + 14 + 15]);
    }

    #[test]
    fn snapshot_that_keeps_failing_does_not_hide_a_stall() {
        let (mut detector, start) = (StallDetector::default(), clock::timer_now());
        let mut sample = |second, needs_snapshot| {
            let pending = Some(PendingCommit { applied_index: 1, needs_snapshot });
            let now = start + Duration::from_secs(second);
            detector.observe(pending, STALL_MIN, Duration::ZERO, now)
        };
        for second in 0..=10 {
            let expected = (second >= 3).then_some(Stall::Snapshot);
            assert_eq!(sample(second, second % 2 == 0), expected, "second {second}");
        }

        // After the last transfer, the leader has the usual time to commit.
        assert_eq!(sample(12, false), Some(Stall::Snapshot));
        assert_eq!(sample(13, false), Some(Stall::Unexplained { overdue: Duration::ZERO }));
    }
}
