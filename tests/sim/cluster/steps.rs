//! Applies the steps of the fault plan to nodes and network.

use std::ops::Range;

use oarlock_storage::types::Vote;

use super::recovery::RecoveryCheck;
use super::{Cluster, Node};
use crate::disk::Survival;
use crate::fault_coverage::{FaultId, HEALING};
use crate::faults::{HEALTHY_SYNC_MS, Step};
use crate::net::{CLIENT_HOSTS, DnsHealth, HEALTHY_LINKS};
use crate::node::RunningNode;
use crate::trace::{lock, with_wall_error};

impl Cluster {
    /// Applies a step, also to the replacements of removed members.
    pub(crate) fn step(&mut self, fault: FaultId, step: &Step) {
        if let Some(echo) = self.roster.echo(step) {
            self.step_one(fault, &echo);
        }
        self.step_one(fault, step);
    }

    fn step_one(&mut self, fault: FaultId, step: &Step) {
        let now = self.now.ms();
        self.stable_since = now;
        self.recovery = None;
        self.common.trace.note_text("fault", &format!("{step:?}"));
        match step {
            Step::Cut(links) => self.common.net.block(links, fault),
            Step::BlockDials(links) => self.common.net.block_dials(links, fault),
            Step::BlockDialsToLeader => self.block_dials_to_leader(fault),
            Step::StallReplication(links) => self.common.net.stall_replication(links, fault),
            Step::Reset { node, hosts } => self.reset(*node, hosts, fault),
            Step::PeerLatency { delay_ms } => self.common.net.set_peer_latency(*delay_ms, fault),
            Step::Heal(links) => self.common.net.unblock(links),
            Step::LinkQuality(link_quality) => {
                self.common.net.set_link_quality(*link_quality, fault);
            }
            Step::Distance { node, delay_ms } => {
                self.common.net.set_distance(*node, *delay_ms, fault);
            }
            Step::Dns(health) => self.common.net.set_dns(*health, fault),
            Step::Stop { node, away_ms } => self.stop(*node, fault, *away_ms),
            Step::Mtu { node, bytes } => self.common.net.set_mtu(*node, *bytes, fault),
            Step::Crash { node, survival, away_ms } => {
                self.crash(*node, *survival, fault);
                self.start_at(*node, now + away_ms);
            }
            Step::WhenSnapshot(step) => self.later.push((fault, step.as_ref().clone())),
            Step::Start { node } => self.start_at(*node, now),
            Step::CrashLeader { survival, away_ms } => {
                if let Some(leader) = self.serving() {
                    self.crash(leader, *survival, fault);
                    self.start_at(leader, now + away_ms);
                }
            }
            Step::CrashNextVoter { away_ms } => self.voter_crash = Some((fault, *away_ms)),
            Step::Replay { to } => self.common.net.replay(*to, fault),
            Step::Pause { node } => self.pause(*node, fault),
            Step::PauseFollowers => self.pause_followers(fault),
            Step::Resume { node } => self.resume(*node),
            Step::DiskPace { node, sync_ms } => {
                self.nodes.entry(*node).and_modify(|node| {
                    (node.sync_ms, node.pace_of) = (*sync_ms, fault);
                    node.written_at = node.written_at.map(|at| at.min(now + sync_ms.1));
                });
            }
            Step::DiskStall { node, is_stalled } => {
                self.nodes
                    .entry(*node)
                    .and_modify(|node| node.stall_of = is_stalled.then_some(fault));
            }
            Step::DiskRoom { node, low, full } => {
                let low_of = if *low { fault } else { HEALING };
                self.nodes[node].hardware.set_room(low_of, *full, fault);
            }
            Step::TakeImage { node } => self.take_image(*node),
            Step::StartClone { node } => self.start_clone(*node, fault),
            Step::Revert { node } => self.plan_revert(*node, fault),
            Step::EndCopies { node } => self.end_copies(*node),
            Step::Transfer { to } => self.transfer_to(*to, fault),
            Step::PinLevel { node } => self.pinned_node = *node,
            Step::Join => self.join(fault, now),
            Step::Leave { node } => self.leave(fault, *node),
            Step::WallClock { node, offset_ms } => {
                self.nodes.entry(*node).and_modify(|node| node.wall_error = (*offset_ms, fault));
            }
            Step::ClockRate { node, ppm } => {
                let set = |node: &mut Node| (node.ppm, node.clock_of) = (*ppm, fault);
                self.nodes.entry(*node).and_modify(set);
            }
        }
    }

    fn block_dials_to_leader(&self, fault: FaultId) {
        let Some(leader) = self.leader else { return };
        let links: Vec<_> = self.common.members.iter().map(|member| (*member, leader)).collect();
        self.common.net.block_dials(&links, fault);
    }

    fn reset(&mut self, id: u64, hosts: &Range<u64>, fault: FaultId) {
        self.common.net.disconnect_from(id, hosts);
        self.stable.ends();
        self.common.coverage.mark_triggered(fault);
    }

    fn stop(&mut self, id: u64, fault: FaultId, away_ms: u64) {
        if let Some(node) = self.nodes.get_mut(&id)
            && let Some(process) = &node.process
            && node.image_of.is_none()
        {
            process.stop();
            node.planned_stop = Some((fault, away_ms));
        }
    }

    fn pause(&mut self, id: u64, fault: FaultId) {
        if let Some(node) = self.nodes.get_mut(&id)
            && node.process.is_some()
            && node.paused_at.is_none()
        {
            (node.paused_at, node.pause_of) = (Some(self.now.ms()), fault);
        }
    }

    fn pause_followers(&mut self, fault: FaultId) {
        for member in self.common.members.clone() {
            if Some(member) != self.leader {
                self.pause(member, fault);
            }
        }
    }

    fn resume(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id)
            && let (Some(process), Some(at)) = (&node.process, node.paused_at.take())
        {
            self.common.net.record_pause(id, at);
            let paused_ms = self.now.ms() - at;
            with_wall_error(node.wall_error.0, || process.skip(paused_ms, node.disk_delay()));
        }
    }

    fn transfer_to(&mut self, to: u64, fault: FaultId) {
        let leader = self.serving().filter(|leader| *leader != to);
        if let Some(process) = leader.and_then(|id| self.nodes.get(&id)?.running()) {
            process.hand_over(to);
            self.stable.ends();
            self.transfer = Some((fault, to, self.now.ms()));
        }
    }

    /// Ends every fault, and starts to check that the cluster recovers in time.
    pub(crate) fn heal(&mut self) {
        for member in self.common.members.clone() {
            self.end_copies(member);
        }
        let members: Vec<u64> = self.nodes.keys().copied().collect();
        let hosts: Vec<u64> = members.iter().copied().chain(CLIENT_HOSTS).collect();
        let all = hosts.iter().flat_map(|a| hosts.iter().map(move |b| (*a, *b)));
        let mut steps = vec![
            Step::Heal(all.collect()),
            Step::LinkQuality(HEALTHY_LINKS),
            Step::PeerLatency { delay_ms: (0, 0) },
            Step::Dns(DnsHealth::Healthy),
        ];
        for node in members {
            steps.push(Step::WallClock { node, offset_ms: 0 });
            steps.push(Step::Distance { node, delay_ms: 0 });
            steps.push(Step::DiskPace { node, sync_ms: HEALTHY_SYNC_MS });
            steps.push(Step::DiskStall { node, is_stalled: false });
            steps.push(Step::DiskRoom { node, low: false, full: false });
            steps.push(Step::Mtu { node, bytes: None });
            steps.push(Step::Resume { node });
            steps.push(Step::Start { node });
        }
        for step in &steps {
            self.step(HEALING, step);
        }
        // A node that is still stopping starts again as soon as it has exited.
        for planned_stop in self.nodes.values_mut().filter_map(|node| node.planned_stop.as_mut()) {
            planned_stop.1 = 0;
        }
        self.voter_crash = None;
        self.later.clear();
        self.settle_members();
        self.recovery = Some(RecoveryCheck::new(self.now.ms()));
    }

    /// Schedules a start. If one is already scheduled, the earlier time wins.
    pub(super) fn start_at(&mut self, node: u64, at: u64) {
        let may = self.roster.may_start(node);
        let start = |node: &mut Node| {
            if may && node.process.is_none() {
                node.starts_at = Some(node.starts_at.map_or(at, |other| other.min(at)));
            }
        };
        self.nodes.entry(node).and_modify(start);
    }

    /// The serving leader, unless its process is paused.
    pub(crate) fn serving(&self) -> Option<u64> {
        let serves = |node: &Node| {
            node.paused_at.is_none() && node.running().is_some_and(RunningNode::serves)
        };
        self.nodes.iter().find(|(_, node)| serves(node)).map(|(id, _)| *id)
    }

    /// Reports a granted vote to the oracle, and cuts the voter's power if that fault is pending.
    pub(super) fn process_vote(&mut self, node: u64, vote: Vote) {
        lock(&self.common.oracle).granted(node, vote);
        if let Some((fault, away_ms)) = self.voter_crash.take() {
            self.crash(node, Survival::Synced, fault);
            self.common.coverage.mark_triggered(fault);
            self.start_at(node, self.now.ms() + away_ms);
        }
    }
}
