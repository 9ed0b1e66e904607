//! Measures stable time, in which nothing excuses a late expiry (P4): a leader is serving, and has
//! been connected to a quorum of healthy nodes for `SETTLE_MS`.

use std::collections::BTreeMap;

use super::{Cluster, Node};
use crate::faults::HEALTHY_SYNC_MS;
use crate::node::RunningNode;
use crate::trace::lock;

/// Recovery time after any fault. P4 allows this much for a leader change. After other faults it
/// covers retransmissions and reconnects.
const SETTLE_MS: u64 = 2_000;

/// The serving leader, and since when it has been connected to each healthy node, including itself.
#[derive(Default)]
pub(super) struct StablePeriod {
    leader: Option<u64>,
    reached_since: BTreeMap<u64, u64>,
}

impl Node {
    /// Whether the node has started on its own disks, and [`Self::is_working`] holds.
    pub(super) fn is_healthy(&self) -> bool {
        self.running().is_some() && self.image_of.is_none() && self.is_working()
    }

    /// Whether the node has a process that is neither paused nor stopping, and its disk is fast and
    /// has free space.
    pub(super) fn is_working(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.is_stopping())
            && self.paused_at.is_none()
            && self.stall_of.is_none()
            && self.sync_ms == HEALTHY_SYNC_MS
            && self.hardware.has_room()
    }
}

impl StablePeriod {
    /// Restarts the measurement. A leader accepts no proposals during a leadership transfer, until
    /// it completes or is aborted.
    pub(super) fn ends(&mut self) {
        *self = Self::default();
    }
}

impl Cluster {
    /// Counts this millisecond as stable if a quorum has been reachable for `SETTLE_MS`. A
    /// returning node must reconnect first, so it does not count immediately.
    pub(super) fn count_stable_time(&mut self, now: u64) {
        let leader = self.leads_well();
        if leader.is_none() || leader != self.stable.leader {
            self.stable = StablePeriod { leader, ..StablePeriod::default() };
        }
        let Some(leader) = leader else { return };
        for (id, node) in self.nodes.iter().filter(|(id, _)| !self.roster.is_out(**id)) {
            if node.is_healthy() && (*id == leader || self.common.net.linked(leader, *id)) {
                self.stable.reached_since.entry(*id).or_insert(now);
            } else {
                self.stable.reached_since.remove(id);
            }
        }
        let settled = self.stable.reached_since.values().filter(|at| **at + SETTLE_MS <= now);
        if settled.count() > self.common.members.len() / 2 {
            lock(&self.common.oracle).tick_stable();
        }
    }

    /// The serving leader, if its host is healthy, it reaches a quorum, and no fault affects all
    /// links.
    fn leads_well(&self) -> Option<u64> {
        let serves = |node: &Node| node.running().is_some_and(RunningNode::serves);
        let reaches_most = |id: u64| {
            let linked = |other: &&u64| **other == id || self.common.net.linked(id, **other);
            let members = self.nodes.keys().filter(|id| !self.roster.is_out(**id));
            members.filter(linked).count() > self.common.members.len() / 2
        };
        let mut leaders = self.nodes.iter().filter(|(_, node)| serves(node) && node.is_healthy());
        let leader = leaders.find(|(id, _)| reaches_most(**id)).map(|(id, _)| *id);
        // The quorum is known here only while the cluster has its initial members.
        leader.filter(|_| self.common.net.is_fine() && self.roster.is_original())
    }
}
