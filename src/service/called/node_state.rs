//! The status of one node and its cluster: readiness, leadership, and numbers for metrics.

use std::time::Duration;

use oarlock_core::machine::Machine;
use oarlock_core::query::Totals;
use oarlock_core::time::LeaseTime;

use crate::Service;
use crate::plans::missing;
use crate::replicator::{ClusterStatus, Leadership, Replicator};

/// A node whose state may be older than this is not ready. Several heartbeats long, so that one
/// lost heartbeat changes nothing.
const READY_STALENESS_MAX: Duration = Duration::from_secs(3);

/// The numbers of one node at one moment.
#[derive(Debug, Clone)]
pub struct NodeState {
    pub status: ClusterStatus,
    pub leadership: Leadership,
    pub totals: Totals,
    pub lease_now: LeaseTime,
    pub staleness: Option<Duration>,
    pub calls_waiting: usize,
    /// Planned freezes that should be in force and are not.
    pub freezes_missing: usize,
    pub ready: bool,
}

impl<R: Replicator> Service<R> {
    /// What this node knows of its cluster.
    pub fn status(&self) -> ClusterStatus {
        self.replicator.status()
    }

    /// Everything that the status and the metrics show.
    pub fn node_state(&self) -> NodeState {
        NodeState {
            status: self.replicator.status(),
            leadership: self.leadership(),
            totals: self.replicator.with_machine(Machine::totals),
            lease_now: self.replicator.lease_now(),
            staleness: self.replicator.staleness(),
            calls_waiting: self.leader.calls_waiting(),
            freezes_missing: missing(self.replicator.as_ref()),
            ready: self.readiness().is_ok(),
        }
    }

    /// Whether a load balancer should send requests to this node; if not, why not.
    pub fn readiness(&self) -> Result<(), &'static str> {
        if self.is_draining() {
            return Err("this node is shutting down");
        }
        if self.leadership().leader_id.is_none() {
            return Err("no leader is known");
        }
        match self.replicator.staleness() {
            None => Err("this node has not heard from a leader with a majority"),
            Some(age) if age > READY_STALENESS_MAX => {
                Err("this node lost touch with the leader, or the leader with its majority")
            }
            Some(_) => Ok(()),
        }
    }
}
