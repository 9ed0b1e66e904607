//! A simulated host that performs its own bootstrap: it starts as an empty node that looks for
//! peers, and then runs as a cluster member. Its configuration, disks and address can change while
//! it is down.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::host::Machine;
use crate::node::{Common, Process, RunningNode, StartConfig};
use crate::random::Random;

/// The configured peers: node id and the number in its address.
pub(super) type PeerList = BTreeMap<u64, u64>;

/// A machine with its configuration and disks.
pub(super) struct Host {
    pub(super) id: u64,
    pub(super) place: u64,
    pub(super) listed: PeerList,
    pub(super) hardware: Machine,
    /// Time that the disk takes to persist the identity.
    pub(super) save_ms: u64,
    process: Option<Process>,
    /// The reason why the last process exited.
    pub(super) ended: Option<String>,
    is_writing: bool,
}

impl Host {
    pub(super) fn new(id: u64, listed: &PeerList, common: &Common) -> Self {
        Self {
            id,
            place: id,
            listed: listed.clone(),
            hardware: Machine::new(id, common),
            save_ms: 1,
            process: None,
            ended: None,
            is_writing: false,
        }
    }

    /// Returns the components of the node, if it has finished its startup.
    pub(super) fn process(&self) -> Option<&RunningNode> {
        self.process.as_ref()?.node()
    }

    pub(super) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Starts the node from the state on its disks.
    pub(super) fn start(&mut self, common: &Common, random: &mut Random) {
        let config = StartConfig {
            node_id: self.id,
            place: self.place,
            listed: self.listed.clone(),
            new_cluster: false,
            is_copy: false,
            level_max: 0,
        };
        self.process = Some(Process::start(config, common, &self.hardware, random.fork()));
        self.ended = None;
    }

    /// Kills the process. The disks keep their contents.
    pub(super) fn stop(&mut self, common: &Common) {
        if self.is_up() {
            common.net.stop(self.place, false);
        }
        self.process = None;
        self.is_writing = false;
    }

    /// Replaces the disks by empty ones.
    pub(super) fn lose_disks(&mut self, common: &Common) {
        self.hardware = Machine::new(self.id, common);
    }

    /// Advances the node by one millisecond, which is also the duration of a log write. Returns
    /// true if the process has exited.
    pub(super) fn tick(&mut self) -> bool {
        let Some(process) = &self.process else { return false };
        let is_empty = process.node().is_none() && self.hardware.identity().is_none();
        process.tick(1, Duration::from_millis(if is_empty { self.save_ms } else { 0 }));
        if self.is_writing {
            process.finish_log_write();
        }
        self.is_writing = process.begin_log_write();
        process.flush_state();

        self.ended = process.take_exit().and_then(Result::err).map(|error| error.to_string());
        let has_lost_log = self.ended.as_ref().is_some_and(|why| why.contains("is missing, and"));
        assert!(!has_lost_log, "node {} lost its log", self.id);
        self.ended.is_some()
    }
}
