//! A second cluster on the same network, to which some connections of jobs lead. It would grant
//! every lock, so a client that knows the ID of its own cluster must get nothing from it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::host::Machine;
use crate::node::{Common, Process, StartConfig};
use crate::oracle::Oracle;
use crate::random::Random;
use crate::trace::lock;

/// The number in the addresses of its only node, above those of all members and clones.
pub(super) const FOREIGN_HOST: u64 = 150;

pub(super) struct ForeignCluster {
    process: Process,
    /// The oracle of its log.
    oracle: Arc<Mutex<Oracle>>,
}

impl ForeignCluster {
    pub(super) fn start(beside: &Cluster, random: Random) -> Self {
        let Common { trace, coverage, .. } = &beside.common;
        let oracle = Oracle::new(beside.now.clone(), trace.clone(), coverage);
        let common = Common {
            members: vec![1],
            oracle: Arc::clone(&oracle),
            auth_required: false,
            ..beside.common.clone()
        };
        let config = StartConfig {
            place: FOREIGN_HOST,
            listed: BTreeMap::from([(1, FOREIGN_HOST)]),
            ..StartConfig::of(1, &common)
        };
        let hardware = Machine::new(FOREIGN_HOST, &common);
        Self { process: Process::start(config, &common, &hardware, random), oracle }
    }

    /// Runs the node for `ms`, without faults.
    pub(super) fn tick(&self, ms: u64) {
        self.process.tick(ms, Duration::ZERO);
        if self.process.begin_log_write() {
            self.process.finish_log_write();
        }
        self.process.flush_state();
    }

    pub(super) fn has_granted_a_lock(&self) -> bool {
        lock(&self.oracle).counts.grants > 0
    }
}
