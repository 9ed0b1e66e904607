//! Records the outages, in which no quorum was available. No read may succeed during an outage, and
//! the lease clock must stop.
//!
//! The nodes of a quorum need not respond at the same time: one can acknowledge a heartbeat and
//! pause before another resumes. An outage therefore ends as soon as the nodes and links that have
//! worked at any time during it form a quorum. If none is available then, a new outage starts.

use std::collections::BTreeSet;

use super::{Cluster, Node};
use crate::node::ELECTION_MAX_MS;
use crate::trace::lock;

/// A period without a quorum.
#[derive(Default)]
pub(super) struct Outage {
    pub(super) since: u64,
    /// The nodes that have run during the outage.
    nodes: BTreeSet<u64>,
    /// The senders and receivers between which packets could pass during the outage.
    links: BTreeSet<(u64, u64)>,
}

impl Outage {
    /// Whether one node can have had responses from a majority of these voters.
    fn has_quorum(&self, voters: &BTreeSet<u64>) -> bool {
        self.nodes.iter().any(|&leader| {
            let responding = self.nodes.intersection(voters);
            let responding = responding.filter(|&&voter| self.can_respond(voter, leader));
            responding.count() > voters.len() / 2
        })
    }

    fn can_respond(&self, voter: u64, leader: u64) -> bool {
        voter == leader
            || (self.links.contains(&(leader, voter)) && self.links.contains(&(voter, leader)))
    }
}

fn runs(node: &Node) -> bool {
    node.process.is_some() && node.paused_at.is_none()
}

impl Cluster {
    pub(super) fn note_outage(&mut self, now: u64) {
        let outage = self.outage.take();
        // This runs at every tick, and the search below would take 5 % of a run.
        if self.is_intact() {
            return;
        }

        let mut outage = outage.unwrap_or(Outage { since: now, ..Outage::default() });
        self.add_working_parts(&mut outage);
        // During a membership change, nodes may have different voter sets, and a partitioned node
        // may keep an old one for long. A majority of any of these sets therefore counts.
        if self.voters_known().iter().any(|voters| outage.has_quorum(voters)) {
            return;
        }

        if now - outage.since > ELECTION_MAX_MS {
            lock(&self.common.oracle).outage(outage.since, now);
        }
        self.outage = Some(outage);
    }

    fn is_intact(&self) -> bool {
        self.has_initial_members()
            && self.common.net.is_whole()
            && self.common.members.iter().all(|id| runs(&self.nodes[id]))
    }

    fn add_working_parts(&self, outage: &mut Outage) {
        for (&from, node) in &self.nodes {
            if runs(node) {
                outage.nodes.insert(from);
            }
            for &to in self.nodes.keys() {
                if self.common.net.delivers(from, to) {
                    outage.links.insert((from, to));
                }
            }
        }
    }
}
