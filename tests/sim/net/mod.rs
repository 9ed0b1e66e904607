//! The simulated peer network: byte streams with latency, underneath the real transport.
//!
//! As with TCP, data arrives in order or not at all. Each write is one packet.
//!
//! - A lost packet is retransmitted, and delays the packets behind it.
//! - A cut link holds all packets until it is healed or one end gives up.
//! - A firewall rule does the same to the streams that one node opens to another, in both directions.
//! - With a wrong MTU, a large packet is lost on every attempt and blocks the stream.
//! - A killed process closes its streams. A host without power sends nothing, and resets its
//!   streams when it returns.
//! - Streams are independent, so a late packet of an old connection may arrive after the first
//!   message on a new one.
//!
//! Unlike TCP, the network can also replay an old connection frame by frame. The listener treats it
//! as a new connection from the same peer, and its responses are dropped.

mod ends;
mod pipes;
mod tap;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};
use std::task::Waker;

pub(crate) use ends::SimAcceptor;
use ends::{PipeEnd, Reader, SimConnector, Writer};
use oarlock_core::ids::LeaseId;
use oarlock_raft::transport::stream::{Connector, Stream};
use oarlock_storage::types::Vote;
use pipes::Pipe;
use tokio::sync::oneshot;

use crate::fault_coverage::{FaultCoverage, FaultId, HEALING};
use crate::random::Random;
use crate::trace::{Now, Trace, lock};

/// Range of the retransmission and reconnect interval, in milliseconds.
const RETRY_MS: (u64, u64) = (40, 400);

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

/// A finished attempt to connect: where to send the result, and the result.
type Connected = (oneshot::Sender<io::Result<Stream>>, io::Result<Stream>);

struct PendingConnect {
    from: u64,
    to: u64,
    at: u64,
    reply: oneshot::Sender<io::Result<Stream>>,
}

#[derive(Default)]
struct Listener {
    powered: bool,
    listening: bool,
    backlog: VecDeque<(Stream, String)>,
    acceptor: Option<Waker>,
}

/// The frames of an old connection, kept for a replay.
struct RecordedStream {
    from: u64,
    to: u64,
    frames: Vec<Vec<u8>>,
}

struct State {
    random: Random,
    coverage: FaultCoverage,
    link_quality: LinkQuality,
    link_quality_fault: FaultId,
    /// Links that are cut in one direction, each with its fault.
    blocked: BTreeMap<(u64, u64), FaultId>,
    /// The pairs of dialer and listener whose streams a firewall rule blocks, each with its fault.
    blocked_dials: BTreeMap<(u64, u64), FaultId>,
    /// The nodes behind a firewall, each with the peers with which it can still communicate.
    firewalls: BTreeMap<u64, BTreeSet<u64>>,
    /// The largest packet that a node can send, and the fault that limits it.
    mtus: BTreeMap<u64, (usize, FaultId)>,
    listeners: BTreeMap<u64, Listener>,
    pending_connects: Vec<PendingConnect>,
    pipes: BTreeMap<u64, Pipe>,
    next_pipe: u64,
    held_up: u64,
    /// The latest stream, per link and purpose, on which a packet arrived.
    newest: BTreeMap<(u64, u64, u8), u64>,
    recorded: VecDeque<RecordedStream>,
    /// Votes that nodes granted since the last [`Net::take_granted`].
    granted: Vec<(u64, Vote)>,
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
            random,
            coverage,
            link_quality: HEALTHY_LINKS,
            link_quality_fault: HEALING,
            blocked: BTreeMap::new(),
            blocked_dials: BTreeMap::new(),
            firewalls: BTreeMap::new(),
            mtus: BTreeMap::new(),
            listeners: BTreeMap::new(),
            pending_connects: Vec::new(),
            pipes: BTreeMap::new(),
            next_pipe: 1,
            held_up: 0,
            newest: BTreeMap::new(),
            recorded: VecDeque::new(),
            granted: Vec::new(),
            forwarded: BTreeSet::new(),
        };
        Self { now, trace, state: Arc::new(Mutex::new(state)) }
    }

    /// Starts listening for a node's new process, and resets the streams of its previous one.
    pub(crate) fn listen(&self, node: u64) -> SimAcceptor {
        self.disconnect(node);
        let mut state = lock(&self.state);
        let listener = Listener { powered: true, listening: true, ..Listener::default() };
        state.listeners.insert(node, listener);
        SimAcceptor { net: self.clone(), node }
    }

    /// Resets all streams of a node, and drops their packets.
    pub(crate) fn disconnect(&self, node: u64) {
        let mut state = lock(&self.state);
        for id in state.pipes_of(node) {
            state.break_pipe(id);
        }
    }

    pub(crate) fn connector(&self, node: u64) -> Arc<dyn Connector> {
        Arc::new(SimConnector { net: self.clone(), node })
    }

    /// Closes the streams of a node whose process stops. After a power cut its peers are not
    /// notified.
    pub(crate) fn stop(&self, node: u64, power: bool) {
        let backlog = {
            let mut state = lock(&self.state);
            // Ends the streams here in a fixed order, because the runtime drops its tasks in any
            // order.
            for id in state.pipes_of(node) {
                state.leave_pipe(id, node, power, self.now.ms());
            }
            let listener = state.listeners.entry(node).or_default();
            listener.powered = !power;
            listener.listening = false;
            std::mem::take(&mut listener.backlog)
        };
        drop(backlog);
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

    pub(crate) fn unblock(&self, links: &[(u64, u64)]) {
        let mut state = lock(&self.state);
        for link in links {
            state.blocked.remove(link);
            state.blocked_dials.remove(link);
        }
    }

    /// Lets a node communicate only with these peers, or with all peers for `None`.
    pub(crate) fn set_firewall(&self, node: u64, peers: Option<BTreeSet<u64>>) {
        let mut state = lock(&self.state);
        state.firewalls.remove(&node);
        state.firewalls.extend(peers.map(|peers| (node, peers)));
    }

    /// Whether the link works in both directions.
    pub(crate) fn linked(&self, a: u64, b: u64) -> bool {
        let state = lock(&self.state);
        state.cut_by(a, b).is_none() && state.cut_by(b, a).is_none()
    }

    pub(crate) fn is_whole(&self) -> bool {
        lock(&self.state).blocked.is_empty()
    }

    /// Whether link quality is normal, every node can dial, and no replay is in progress. A replayed
    /// heartbeat can be mistaken for that of a live leader.
    pub(crate) fn is_fine(&self) -> bool {
        let state = lock(&self.state);
        state.link_quality_fault == HEALING
            && state.mtus.is_empty()
            && state.blocked_dials.is_empty()
            && !state.pipes.values().any(Pipe::is_replaying)
    }

    /// Whether no link is cut and [`Net::is_fine`] holds.
    pub(crate) fn is_healthy(&self) -> bool {
        self.is_whole() && self.is_fine()
    }

    /// Whether part of a snapshot is in flight.
    pub(crate) fn carries_snapshot(&self) -> bool {
        lock(&self.state).pipes.values().any(Pipe::carries_snapshot)
    }

    /// Takes the votes that were granted since the last call, each with its voter.
    pub(crate) fn take_granted(&self) -> Vec<(u64, Vote)> {
        std::mem::take(&mut lock(&self.state).granted)
    }

    /// Replays an old connection to this node over a new one that seems to come from the same peer.
    pub(crate) fn replay(&self, to: u64, fault: FaultId) {
        let accepted = {
            let mut state = lock(&self.state);
            let some: Vec<usize> =
                (0..state.recorded.len()).filter(|at| state.recorded[*at].to == to).collect();
            if some.is_empty()
                || !state.listeners.get(&to).is_some_and(|listener| listener.listening)
            {
                return;
            }
            let at = *state.random.pick(&some);
            let (from, frames) = (state.recorded[at].from, state.recorded[at].frames.clone());
            let (there, back) = state.open(from, to);
            state.mark_as_replay((there, back), fault);
            let mut moment = self.now.ms();
            for frame in frames {
                moment += state.random.within(0, 20);
                state.send(there, moment, frame);
            }
            state.send(there, moment + 1_000, Vec::new());
            let listener = state.listeners.entry(to).or_default();
            listener.backlog.push_back((self.stream(there, back), format!("node-{from}:0")));
            listener.acceptor.take()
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
            let due = |pipe: &Pipe| pipe.flying.front().is_some_and(|(at, _)| *at <= now);
            let ids: Vec<u64> =
                state.pipes.iter().filter(|(_, pipe)| due(pipe)).map(|(id, _)| *id).collect();
            for id in ids {
                state.deliver(id, now, &self.trace, &mut woken);
            }
            state.forget_ended();
        }
        for (reply, stream) in connected {
            let _gave_up = reply.send(stream);
        }
        for waker in woken {
            waker.wake();
        }
    }

    fn complete_connects(
        &self,
        state: &mut State,
        now: u64,
        woken: &mut Vec<Waker>,
        connected: &mut Vec<Connected>,
    ) {
        let mut later = Vec::new();
        for mut pending in std::mem::take(&mut state.pending_connects) {
            let (from, to) = (pending.from, pending.to);
            if pending.reply.is_closed() {
                continue;
            }
            if pending.at > now {
                later.push(pending);
                continue;
            }
            let blocked_dial = state.blocked_dials.get(&(from, to)).copied();
            let cut = state.cut_by(from, to).or(state.cut_by(to, from)).or(blocked_dial);
            let listener = state.listeners.get(&to);
            if cut.is_some() || !listener.is_some_and(|listener| listener.powered) {
                state.held_up += 1;
                state.coverage.mark_triggered(cut.unwrap_or(HEALING));
                pending.at = now + state.random.within(RETRY_MS.0, RETRY_MS.1);
                later.push(pending);
                continue;
            }
            if !listener.is_some_and(|listener| listener.listening) {
                connected.push((pending.reply, Err(io::ErrorKind::ConnectionRefused.into())));
                continue;
            }
            let (near, far) = self.pair(state, from, to);
            if let Some(listener) = state.listeners.get_mut(&to) {
                listener.backlog.push_back((far, format!("node-{from}:0")));
                woken.extend(listener.acceptor.take());
            }
            connected.push((pending.reply, Ok(near)));
        }
        state.pending_connects = later;
    }

    fn pair(&self, state: &mut State, from: u64, to: u64) -> (Stream, Stream) {
        let (there, back) = state.open(from, to);
        (self.stream(back, there), self.stream(there, back))
    }

    fn stream(&self, read: u64, write: u64) -> Stream {
        let end = |id| PipeEnd { net: self.clone(), id };
        Stream {
            reader: Box::new(Reader(end(read))),
            writer: Box::new(Writer(end(write))),
            certified: None,
        }
    }
}
