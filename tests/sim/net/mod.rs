//! The simulated network of nodes and clients: byte streams with latency, underneath the real
//! transport and the real protocols.
//!
//! As with TCP, data arrives in order or not at all. Each write is one packet.
//!
//! - A lost packet is retransmitted, and delays the packets behind it.
//! - A cut link holds all packets until it is healed or one end gives up.
//! - A firewall rule does the same to the streams that one node opens to another, in both directions.
//! - Stalled replication does the same to the streams that carry entries and snapshots.
//! - With a wrong MTU, a large packet is lost on every attempt and blocks the stream.
//! - A killed process closes its streams. A host without power sends nothing, and resets its
//!   streams when it returns.
//! - Streams are independent, so a late packet of an old connection may arrive after the first
//!   message on a new one.
//! - The connections of clients have keep-alive probes; see `client_streams.rs`.
//!
//! Unlike TCP, the network can also replay an old peer connection frame by frame. The listener
//! treats it as a new connection from the same peer, and its responses are dropped.

mod client_streams;
mod dns;
mod ends;
mod listeners;
mod pipes;
mod tap;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::task::Waker;

pub(crate) use client_streams::Delivery;
pub(crate) use dns::{CLUSTER_NAME, DnsHealth, address_of, host_of};
pub(crate) use ends::Socket;
use listeners::{Listener, PendingConnect, SimConnector};
use oarlock_core::ids::LeaseId;
use oarlock_raft::transport::stream::Connector;
use pipes::Pipe;
pub(crate) use tap::Acknowledgement;

use crate::fault_coverage::{FaultCoverage, FaultId, HEALING};
use crate::random::Random;
use crate::trace::{Now, Trace, lock};

/// The ports of a node.
pub(crate) const PEER_PORT: u16 = 1;
pub(crate) const API_PORT: u16 = 2;
pub(crate) const REDIS_PORT: u16 = 3;

/// The numbers of the hosts on which clients run. Those of the nodes are lower. Jobs run on all but
/// the first.
pub(crate) const CLIENT_HOSTS: Range<u64> = 200..206;

/// Range of the retransmission and reconnect interval, in milliseconds.
const RETRY_MS: (u64, u64) = (40, 400);

/// Interval between keep-alive probes, and between removals of finished streams.
const SWEEP_INTERVAL_MS: u64 = 100;

/// Latency and failure rates, which apply to all links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkQuality {
    /// Delay in one direction, in milliseconds.
    pub(crate) delay_ms: (u64, u64),
    /// Packet loss rate, per mille.
    pub(crate) lost_per_mille: u64,
    /// Probability, per mille, that a packet resets its connection.
    pub(crate) broken_per_mille: u64,
}

pub(crate) const HEALTHY_LINKS: LinkQuality =
    LinkQuality { delay_ms: (1, 3), lost_per_mille: 0, broken_per_mille: 0 };

/// The frames of an old connection, kept for a replay.
struct RecordedStream {
    from: u64,
    to: u64,
    frames: Vec<Vec<u8>>,
}

struct State {
    now: Now,
    random: Random,
    coverage: FaultCoverage,
    link_quality: LinkQuality,
    link_quality_fault: FaultId,
    /// Links that are cut in one direction, each with its fault.
    blocked: BTreeMap<(u64, u64), FaultId>,
    /// The pairs of dialer and listener whose streams a firewall rule blocks, each with its fault.
    blocked_dials: BTreeMap<(u64, u64), FaultId>,
    /// The links on which the replication streams are stalled in one direction, each with its fault.
    stalled_replication: BTreeMap<(u64, u64), FaultId>,
    /// The nodes behind a firewall, each with the peers with which it can still communicate.
    firewalls: BTreeMap<u64, BTreeSet<u64>>,
    /// The largest packet that a node can send, and the fault that limits it.
    mtus: BTreeMap<u64, (usize, FaultId)>,
    /// The hosts in another region, each with its extra delay in one direction and its fault.
    distances: BTreeMap<u64, (u64, FaultId)>,
    /// The range of the extra delay between two nodes, and its fault.
    peer_latency: ((u64, u64), FaultId),
    /// The node to which a job has sent a write, since [`Net::take_receiver_of_job`].
    receiver_of_job: Option<u64>,
    dns: (DnsHealth, FaultId),
    /// The hosts that have power, and so refuse a connection to a closed port.
    powered: BTreeSet<u64>,
    /// The listeners by host and port.
    listeners: BTreeMap<(u64, u16), Listener>,
    pending_connects: Vec<PendingConnect>,
    pipes: BTreeMap<u64, Pipe>,
    /// The pipes that may have packets in flight. Most are idle, and each tick looks only at these.
    active: BTreeSet<u64>,
    next_pipe: u64,
    swept_at: u64,
    held_up: u64,
    /// The latest stream, per link and purpose, on which a packet arrived.
    newest: BTreeMap<(u64, u64, u8), u64>,
    recorded: VecDeque<RecordedStream>,
    /// What each node has acknowledged since the last [`Net::take_acknowledgements`].
    acknowledgements: Vec<(u64, Acknowledgement)>,
    /// Lease ids of forwarded acquires. A client's retry has a new lease id; a node's retry does not.
    forwarded: BTreeSet<LeaseId>,
}

impl State {
    /// Returns the fault that stops the packets from one node to another, if there is one.
    fn cut_by(&self, from: u64, to: u64) -> Option<FaultId> {
        let excludes =
            |node, peer| self.firewalls.get(&node).is_some_and(|peers| !peers.contains(&peer));
        let by_firewall = (excludes(from, to) || excludes(to, from)).then_some(HEALING);
        self.blocked.get(&(from, to)).copied().or(by_firewall)
    }

    fn active_pipes(&self) -> impl Iterator<Item = &Pipe> {
        self.active.iter().filter_map(|id| self.pipes.get(id))
    }

    /// Returns the extra delay of a packet between two hosts.
    fn distance_ms(&mut self, from: u64, to: u64) -> u64 {
        let ((shortest_ms, longest_ms), fault) = self.peer_latency;
        if longest_ms > 0 && from.max(to) < CLIENT_HOSTS.start {
            self.coverage.mark_triggered(fault);
            return self.random.within(shortest_ms, longest_ms + 1);
        }

        let Some((delay_ms, fault)) = self.distances.get(&from).or(self.distances.get(&to)) else {
            return 0;
        };
        self.coverage.mark_triggered(*fault);
        *delay_ms
    }
}

/// The whole network. Clones share it.
#[derive(Clone)]
pub(crate) struct Net {
    now: Now,
    trace: Trace,
    state: Arc<Mutex<State>>,
}

impl Net {
    pub(crate) fn new(now: Now, trace: Trace, random: Random, coverage: FaultCoverage) -> Self {
        let state = State {
            now: now.clone(),
            random,
            coverage,
            link_quality: HEALTHY_LINKS,
            link_quality_fault: HEALING,
            blocked: BTreeMap::new(),
            blocked_dials: BTreeMap::new(),
            stalled_replication: BTreeMap::new(),
            firewalls: BTreeMap::new(),
            mtus: BTreeMap::new(),
            distances: BTreeMap::new(),
            peer_latency: ((0, 0), HEALING),
            receiver_of_job: None,
            dns: (DnsHealth::Healthy, HEALING),
            powered: BTreeSet::new(),
            listeners: BTreeMap::new(),
            pending_connects: Vec::new(),
            pipes: BTreeMap::new(),
            active: BTreeSet::new(),
            next_pipe: 1,
            swept_at: 0,
            held_up: 0,
            newest: BTreeMap::new(),
            recorded: VecDeque::new(),
            acknowledgements: Vec::new(),
            forwarded: BTreeSet::new(),
        };
        Self { now, trace, state: Arc::new(Mutex::new(state)) }
    }

    /// Prepares a host for a new process, and resets the streams of its previous one.
    pub(crate) fn start(&self, host: u64) {
        self.disconnect(host);
        lock(&self.state).powered.insert(host);
    }

    /// Resets all streams of a node, and drops their packets.
    pub(crate) fn disconnect(&self, node: u64) {
        self.disconnect_from(node, &(0..u64::MAX));
    }

    /// Resets the streams between a node and these hosts.
    pub(crate) fn disconnect_from(&self, node: u64, hosts: &Range<u64>) {
        let mut state = lock(&self.state);
        for id in state.pipes_of(node) {
            let Pipe { from, to, .. } = state.pipes[&id];
            if hosts.contains(if from == node { &to } else { &from }) {
                state.break_pipe(id);
            }
        }
    }

    pub(crate) fn connector(&self, node: u64) -> Arc<dyn Connector> {
        Arc::new(SimConnector { net: self.clone(), node })
    }

    /// Closes the streams of a host whose process stops. After a power cut the other ends are not
    /// notified.
    pub(crate) fn stop(&self, host: u64, power: bool) {
        let mut state = lock(&self.state);
        // Ends the streams here in a fixed order, because the runtime drops its tasks in any order.
        for id in state.pipes_of(host) {
            state.leave_pipe(id, host, power, self.now.ms());
        }
        if power {
            state.powered.remove(&host);
        }
        let listeners =
            [PEER_PORT, API_PORT, REDIS_PORT].map(|port| state.listeners.remove(&(host, port)));

        // The sockets in a backlog lock the state when they are dropped.
        drop(state);
        drop(listeners);
    }

    /// Moves a host to another region, or back for a delay of 0.
    pub(crate) fn set_distance(&self, host: u64, delay_ms: u64, fault: FaultId) {
        let mut state = lock(&self.state);
        state.distances.remove(&host);
        if delay_ms > 0 {
            state.distances.insert(host, (delay_ms, fault));
        }
    }

    /// Sets the extra delay between the nodes, which replaces their distances. `(0, 0)` ends it.
    pub(crate) fn set_peer_latency(&self, delay_ms: (u64, u64), fault: FaultId) {
        lock(&self.state).peer_latency = (delay_ms, fault);
    }

    /// Sets the condition of all links. [`HEALTHY_LINKS`] ends the fault.
    pub(crate) fn set_link_quality(&self, link_quality: LinkQuality, fault: FaultId) {
        let mut state = lock(&self.state);
        let fault = if link_quality == HEALTHY_LINKS { HEALING } else { fault };
        (state.link_quality, state.link_quality_fault) = (link_quality, fault);
    }

    /// Limits the size of the packets that a node can send, or removes the limit.
    pub(crate) fn set_mtu(&self, node: u64, bytes: Option<usize>, fault: FaultId) {
        let mut state = lock(&self.state);
        state.mtus.remove(&node);
        state.mtus.extend(bytes.map(|bytes| (node, (bytes, fault))));
    }

    /// Cuts links, each in the given direction.
    pub(crate) fn block(&self, links: &[(u64, u64)], fault: FaultId) {
        lock(&self.state).blocked.extend(links.iter().map(|link| (*link, fault)));
    }

    /// Blocks the streams that the first node of each pair opens, or has opened, to the second.
    pub(crate) fn block_dials(&self, links: &[(u64, u64)], fault: FaultId) {
        lock(&self.state).blocked_dials.extend(links.iter().map(|link| (*link, fault)));
    }

    /// Holds the packets of the replication streams on these links, each in the given direction.
    pub(crate) fn stall_replication(&self, links: &[(u64, u64)], fault: FaultId) {
        lock(&self.state).stalled_replication.extend(links.iter().map(|link| (*link, fault)));
    }

    pub(crate) fn unblock(&self, links: &[(u64, u64)]) {
        let mut state = lock(&self.state);
        for link in links {
            state.blocked.remove(link);
            state.blocked_dials.remove(link);
            state.stalled_replication.remove(link);
        }
    }

    /// Lets a node communicate only with these peers, or with all peers for `None`.
    pub(crate) fn set_firewall(&self, node: u64, peers: Option<BTreeSet<u64>>) {
        let mut state = lock(&self.state);
        state.firewalls.remove(&node);
        state.firewalls.extend(peers.map(|peers| (node, peers)));
    }

    /// Whether the link works in this direction.
    pub(crate) fn delivers(&self, from: u64, to: u64) -> bool {
        lock(&self.state).cut_by(from, to).is_none()
    }

    /// Whether the link works in both directions.
    pub(crate) fn linked(&self, a: u64, b: u64) -> bool {
        let state = lock(&self.state);
        state.cut_by(a, b).is_none() && state.cut_by(b, a).is_none()
    }

    pub(crate) fn is_whole(&self) -> bool {
        lock(&self.state).blocked.is_empty()
    }

    /// Whether link quality is normal, every node can dial and replicate, and no replay is in
    /// progress. A replayed heartbeat can be mistaken for that of a live leader.
    pub(crate) fn is_fine(&self) -> bool {
        let state = lock(&self.state);
        state.link_quality_fault == HEALING
            && state.mtus.is_empty()
            && state.distances.is_empty()
            && state.peer_latency.0 == (0, 0)
            && state.blocked_dials.is_empty()
            && state.stalled_replication.is_empty()
            && !state.active_pipes().any(Pipe::is_replaying)
    }

    /// Whether no link is cut and [`Net::is_fine`] holds.
    pub(crate) fn is_healthy(&self) -> bool {
        self.is_whole() && self.is_fine()
    }

    /// Whether part of a snapshot is in flight.
    pub(crate) fn carries_snapshot(&self) -> bool {
        lock(&self.state).active_pipes().any(Pipe::carries_snapshot)
    }

    /// Takes the acknowledgements that were sent since the last call, each with its sender.
    pub(crate) fn take_acknowledgements(&self) -> Vec<(u64, Acknowledgement)> {
        std::mem::take(&mut lock(&self.state).acknowledgements)
    }

    /// Returns the node to which a job has sent its latest write, since the last call.
    pub(crate) fn take_receiver_of_job(&self) -> Option<u64> {
        lock(&self.state).receiver_of_job.take()
    }

    /// Replays an old connection to this node over a new one that seems to come from the same peer.
    pub(crate) fn replay(&self, to: u64, fault: FaultId) {
        let accepted = {
            let mut state = lock(&self.state);
            let some: Vec<usize> =
                (0..state.recorded.len()).filter(|at| state.recorded[*at].to == to).collect();
            if some.is_empty() || !state.listeners.contains_key(&(to, PEER_PORT)) {
                return;
            }
            let at = *state.random.pick(&some);
            let (from, frames) = (state.recorded[at].from, state.recorded[at].frames.clone());
            let (there, back) = state.open(from, to, PEER_PORT);
            state.mark_as_replay((there, back), fault);
            let mut moment = self.now.ms();
            for frame in frames {
                moment += state.random.within(0, 20);
                state.send(there, moment, frame);
            }
            state.send(there, moment + 1_000, Vec::new());
            state.enqueue((to, PEER_PORT), Socket::new(self, there, back, from))
        };
        accepted.into_iter().for_each(Waker::wake);
    }

    /// Number of packets and connection attempts that were delayed.
    pub(crate) fn held_up(&self) -> u64 {
        lock(&self.state).held_up
    }

    /// Delivers what is due.
    pub(crate) fn advance(&self) {
        let now = self.now.ms();
        let mut woken = Vec::new();
        let mut connected = Vec::new();
        {
            let mut state = lock(&self.state);
            self.complete_connects(&mut state, now, &mut woken, &mut connected);
            for id in std::mem::take(&mut state.active) {
                state.deliver(id, now, &self.trace, &mut woken);
                if state.pipes.get(&id).is_some_and(|pipe| !pipe.flying.is_empty()) {
                    state.active.insert(id);
                }
            }
            if now >= state.swept_at + SWEEP_INTERVAL_MS {
                state.swept_at = now;
                state.probe_client_streams(now);
                state.forget_ended();
            }
        }
        for (reply, stream) in connected {
            let _gave_up = reply.send(stream);
        }
        for waker in woken {
            waker.wake();
        }
    }
}
