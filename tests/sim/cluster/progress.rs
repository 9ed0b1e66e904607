//! Liveness checks: expired leases are removed promptly in a stable cluster, and a lost leader is
//! replaced in time.

use oarlock_core::machine::Machine as LockMachine;

use super::{Cluster, Node};
use crate::node::{ELECTION_MAX_MS, Process};
use crate::trace::lock;

/// Maximum delay between a deadline and its processing in a stable cluster (P4).
const LATE_MS_MAX: u64 = 250;

/// The cluster counts as stable this long after the last fault, which allows for an election and
/// for queues to drain. It is shorter than the fault plan's quiet periods, so the check does run.
const STABLE_AFTER_MS: u64 = 4_000;

/// With all else healthy, a new leader serves within this time after the old one was lost.
const RECOVERY_MS_MAX: u64 = 3 * ELECTION_MAX_MS;

/// The recovery check applies only if the cluster was healthy for this long before the loss, so
/// that the followers have the leader's log.
const HEALTHY_MS_MIN: u64 = 1_000;

/// A transfer that took longer did not cause the change of the leader.
const TRANSFER_MS_MAX: u64 = 3_000;

/// A deadline within this time counts as a pending expiry.
const PENDING_MS: u64 = 200;

/// State of [`Cluster::check_recovery`].
#[derive(Default)]
pub(super) struct Progress {
    healthy_since: Option<u64>,
    /// The leader that was lost with all else healthy, and when.
    lost: Option<(u64, u64)>,
}

impl Progress {
    pub(super) fn ended(&mut self, node: u64, now: u64, served: bool) {
        let healthy = self.healthy_since.is_some_and(|since| since + HEALTHY_MS_MIN <= now);
        if healthy && served {
            self.lost = Some((node, now));
        }
    }
}

impl Cluster {
    /// Whether no member has been added, removed, cloned or reverted.
    pub(super) fn has_initial_members(&self) -> bool {
        self.roster.is_original() && self.copied_members.is_empty()
    }

    /// Checks P4: a stable cluster has no overdue deadline.
    pub(super) fn look(&mut self, now: u64) {
        self.check_recovery(now);
        let counted = || self.nodes.iter().filter(|(id, _)| !self.roster.is_out(**id));
        if !self.common.net.is_healthy() || !counted().all(|(_, node)| node.is_healthy()) {
            self.stable_since = now;
        }
        let mut running = self.nodes.iter().filter_map(|(id, node)| Some((id, node.running()?)));
        let Some((id, leader)) = running.find(|(_, process)| process.serves()) else {
            // The same node may be elected again.
            self.stable_since = now;
            return;
        };
        if self.leader != Some(*id) {
            self.leader = Some(*id);
            self.leaders += 1;
            self.stepping_node = Some(*id);
            self.stable_since = self.stable_since.max(now);
            if let Some((fault, to, at)) = self.transfer.take()
                && to == *id
                && now < at + TRANSFER_MS_MAX
            {
                self.common.coverage.mark_triggered(fault);
            }
        }
        if now < self.stable_since + STABLE_AFTER_MS {
            return;
        }
        let Some(due) = leader.machine.with(LockMachine::next_due) else { return };
        let late_ms = leader.lease_now_us().saturating_sub(due.0) / 1_000;
        if late_ms > LATE_MS_MAX {
            let why = format!("progress: something is due for {late_ms} ms on node {id}");
            lock(&self.common.oracle).report_violation(why);
        }
    }

    /// Checks that a new leader serves in time after the old one was lost with all else healthy.
    fn check_recovery(&mut self, now: u64) {
        let lost = self.progress.lost;
        let well =
            |id: u64, node: &Node| lost.is_some_and(|(lost, _)| lost == id) || node.is_healthy();
        let counted = || self.nodes.iter().filter(|(id, _)| !self.roster.is_out(**id));
        let healthy = self.common.net.is_healthy()
            && self.roster.is_quiet()
            && counted().all(|(id, node)| well(*id, node));
        let Some((_, since)) = lost else {
            let healthy_since = self.progress.healthy_since.unwrap_or(now);
            self.progress.healthy_since = healthy.then_some(healthy_since);
            return;
        };
        if healthy && now <= since + RECOVERY_MS_MAX && self.serving().is_none() {
            return;
        }
        if healthy && self.serving().is_some() {
            self.common.coverage.reach("a leader replaced with all else healthy");
            self.slowest_recovery_ms = self.slowest_recovery_ms.max(now - since);
        } else if healthy {
            let why = format!("recovery: no node serves {} ms after the leader", now - since);
            lock(&self.common.oracle).report_violation(why);
        }
        (self.progress.lost, self.progress.healthy_since) = (None, None);
    }

    /// Records the current activity for fault coverage, and runs the steps that wait for a
    /// snapshot.
    pub(super) fn record_activity(&mut self, now: u64) {
        let keeps = |node: &Node| {
            node.kept_at.is_some() || node.process.as_ref().is_some_and(Process::has_state_to_flush)
        };
        let snapshot = self.common.net.carries_snapshot() || self.nodes.values().any(keeps);
        let (waiter, expiry) = {
            let mut oracle = lock(&self.common.oracle);
            oracle.calm_since = self.stable_since;
            oracle.leader = self.leader;
            oracle.outage_since = self.outage.as_ref().map(|outage| outage.since);
            if oracle.due_at_ms == Some(now + 1) {
                self.stepping_node = self.leader;
            }
            (oracle.waiters > 0, oracle.due_at_ms.is_some_and(|due| due <= now + PENDING_MS))
        };
        self.common.coverage.set_busy(waiter, expiry, snapshot);
        if snapshot {
            for (fault, step) in std::mem::take(&mut self.later) {
                self.step(fault, &step);
            }
        }
    }
}
