//! A pipe is one direction of a stream. This module delivers, delays and drops its packets.

use std::collections::VecDeque;
use std::io;
use std::task::Waker;

use oarlock_raft::transport::wire::Purpose;

use super::tap::{Acknowledgement, Tap};
use super::{CLIENT_HOSTS, Delivery, HEALTHY_LINKS, PEER_PORT, RETRY_MS, RecordedStream, State};
use crate::fault_coverage::{FaultId, HEALING};
use crate::trace::{Trace, hash};

/// How many old connections are kept for a replay.
const RECORDED_MAX: usize = 48;

#[expect(clippy::struct_excessive_bools, reason = "each is one thing that an end may have done")]
pub(super) struct Pipe {
    pub(super) from: u64,
    pub(super) to: u64,
    /// The port to which the stream was opened.
    port: u16,
    /// The stream's opposite direction.
    pub(super) other: u64,
    /// Packets in flight, in order, each with its arrival time. An empty packet closes the stream.
    pub(super) flying: VecDeque<(u64, Vec<u8>)>,
    pub(super) flying_bytes: usize,
    pub(super) arrived: VecDeque<u8>,
    pub(super) ended: bool,
    pub(super) broken: bool,
    pub(super) reader_gone: bool,
    /// The writer has closed its end.
    pub(super) left: bool,
    /// Its close breaks the stream on arrival.
    pub(super) closes_with_reset: bool,
    /// An end lost its power, so nothing more is sent or delivered.
    pub(super) silent: bool,
    /// Since when the keep-alive probes of a client's stream have been lost.
    pub(super) probes_lost_since: Option<u64>,
    /// The reader has given up the stream for that reason.
    pub(super) has_timed_out: bool,
    pub(super) delivery: Delivery,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
    /// The fault for which this direction replays an old connection.
    replay_fault: Option<FaultId>,
    /// Carries the replies to a replay, which are dropped.
    discards: bool,
    pub(super) tap: Tap,
}

impl Pipe {
    pub(super) fn new(from: u64, to: u64, port: u16, other: u64) -> Self {
        Self {
            from,
            to,
            port,
            other,
            flying: VecDeque::new(),
            flying_bytes: 0,
            arrived: VecDeque::new(),
            ended: false,
            broken: false,
            reader_gone: false,
            left: false,
            closes_with_reset: false,
            silent: false,
            probes_lost_since: None,
            has_timed_out: false,
            delivery: Delivery::default(),
            reader: None,
            writer: None,
            replay_fault: None,
            discards: false,
            tap: Tap::default(),
        }
    }

    /// Whether it leads from a client to a node.
    pub(super) fn carries_requests(&self) -> bool {
        CLIENT_HOSTS.contains(&self.from)
    }

    pub(super) fn has_unread_write_by_name(&self) -> bool {
        !self.arrived.is_empty() && self.delivery.is_write_by_name()
    }

    /// Returns the error that the next read reports. As on Linux, the bytes of a client's stream that
    /// have arrived are read first. Between peers, an error discards them, like a loss in flight.
    pub(super) fn read_error(&self) -> Option<io::ErrorKind> {
        if self.port != PEER_PORT && !self.arrived.is_empty() {
            None
        } else if self.broken {
            Some(io::ErrorKind::ConnectionReset)
        } else {
            self.has_timed_out.then_some(io::ErrorKind::TimedOut)
        }
    }

    /// Returns what the trace records of a packet. The content of a client's stream differs between
    /// runs of one seed, in the header `Date` and in the signature of a JWT, but its size does not.
    pub(super) fn trace_hash(&self, bytes: &[u8]) -> u64 {
        if self.port == PEER_PORT { hash(bytes) } else { bytes.len() as u64 }
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.replay_fault.is_some() && !self.flying.is_empty()
    }

    pub(super) fn carries_snapshot(&self) -> bool {
        self.tap.purpose == Some(Purpose::Snapshot) && !self.flying.is_empty()
    }
}

impl State {
    pub(super) fn pipes_of(&self, node: u64) -> Vec<u64> {
        let of = self.pipes.iter().filter(|(_, pipe)| pipe.from == node || pipe.to == node);
        of.map(|(id, _)| *id).collect()
    }

    /// Breaks one direction. Both its ends see the error.
    pub(super) fn break_pipe(&mut self, id: u64) {
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.broken = true;
            pipe.delivery.record_error(self.now.ms());
            pipe.flying.clear();
            pipe.reader.take().into_iter().chain(pipe.writer.take()).for_each(Waker::wake);
        }
    }

    pub(super) fn leave_pipe(&mut self, id: u64, node: u64, power: bool, now: u64) {
        let Some(pipe) = self.pipes.get_mut(&id) else { return };
        pipe.silent |= power;
        if pipe.from == node {
            self.send(id, now, Vec::new());
        } else {
            pipe.reader_gone = true;
            pipe.delivery.record_end(now);
            pipe.arrived.clear();
        }
    }

    pub(super) fn send(&mut self, id: u64, now: u64, bytes: Vec<u8>) {
        let Some(pipe) = self.pipes.get_mut(&id) else { return };
        if pipe.silent || pipe.broken || pipe.left {
            return;
        }
        pipe.left = bytes.is_empty();
        let delay =
            self.random.within(self.link_quality.delay_ms.0, self.link_quality.delay_ms.1 + 1);
        if delay > HEALTHY_LINKS.delay_ms.1 {
            self.coverage.mark_triggered(self.link_quality_fault);
        }
        let after = pipe.flying.back().map_or(0, |(at, _)| *at);
        pipe.flying_bytes += bytes.len();
        let (from, to, other) = (pipe.from, pipe.to, pipe.other);
        if pipe.port == PEER_PORT {
            self.listen_in(id, &bytes);
        } else if bytes.is_empty()
            && let Some(inbound) = self.pipes.get(&other)
        {
            inbound.delivery.record_end(now);
        } else if from > CLIENT_HOSTS.start && !bytes.is_empty() && !bytes.starts_with(b"GET ") {
            self.receiver_of_job = Some(to);
        }
        let delay = delay + self.distance_ms(from, to);
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.flying.push_back(((now + delay).max(after), bytes));
            self.active.insert(id);
        }
    }

    /// Records the votes and replies in the frames that these bytes complete.
    fn listen_in(&mut self, id: u64, bytes: &[u8]) {
        let Some(pipe) = self.pipes.get_mut(&id) else { return };
        let (node, other) = (pipe.from, pipe.other);
        let answers = pipe.tap.hear(bytes);
        for lease_id in pipe.tap.forwarded.drain(..) {
            if !self.forwarded.insert(lease_id) {
                self.coverage.reach("a forward that was sent twice");
            }
        }
        for answer in answers {
            let Some(asked) = self.pipes.get_mut(&other) else { return };
            let is_vote = asked.tap.asks.remove(&answer.number);
            if let Some(entries) = asked.tap.appends.remove(&answer.number)
                && answer.is_successful_append
            {
                self.acknowledgements.push((node, entries));
            }
            if let Some(fault) = asked.replay_fault {
                self.coverage.reach("an old request answered again");
                self.coverage.mark_triggered(fault);
            }
            if let Some(vote) = answer.vote.filter(|_| is_vote) {
                self.coverage.reach("a vote granted");
                self.acknowledgements.push((node, Acknowledgement::Vote(vote)));
            }
        }
    }

    /// Opens a stream and returns its two directions.
    pub(super) fn open(&mut self, from: u64, to: u64, port: u16) -> (u64, u64) {
        let (there, back) = (self.next_pipe, self.next_pipe + 1);
        self.next_pipe += 2;
        self.pipes.insert(there, Pipe::new(from, to, port, back));
        self.pipes.insert(back, Pipe::new(to, from, port, there));
        (there, back)
    }

    /// Marks a stream as a replay, so that its replies are dropped.
    pub(super) fn mark_as_replay(&mut self, (there, back): (u64, u64), fault: FaultId) {
        if let Some(pipe) = self.pipes.get_mut(&there) {
            pipe.replay_fault = Some(fault);
        }
        if let Some(pipe) = self.pipes.get_mut(&back) {
            pipe.discards = true;
        }
    }

    /// Removes finished streams, and keeps the frames of some for a replay.
    pub(super) fn forget_ended(&mut self) {
        let over = |pipe: &Pipe| (pipe.reader_gone || pipe.discards) && (pipe.ended || pipe.broken);
        let ids: Vec<u64> =
            self.pipes.iter().filter(|(_, pipe)| over(pipe)).map(|(id, _)| *id).collect();
        for id in ids {
            let Some(mut pipe) = self.pipes.remove(&id) else { continue };
            if pipe.replay_fault.is_none()
                && let Some(frames) = pipe.tap.take_kept()
            {
                self.recorded.push_back(RecordedStream { from: pipe.from, to: pipe.to, frames });
                if self.recorded.len() > RECORDED_MAX {
                    self.recorded.pop_front();
                }
            }
        }
    }

    /// Records when a packet of an old connection arrives after the first packet of a newer one.
    fn note_lateness(&mut self, id: u64) {
        let Some(pipe) = self.pipes.get(&id) else { return };
        let Some(purpose) = pipe.tap.purpose.filter(|_| pipe.replay_fault.is_none()) else {
            return;
        };
        let newest = self.newest.entry((pipe.from, pipe.to, purpose as u8)).or_insert(id);
        if *newest > id && !pipe.reader_gone {
            self.coverage.reach("a late piece of an old connection");
        }
        *newest = id.max(*newest);
    }

    /// Returns the fault that stalls this pipe because it belongs to a replication stream.
    fn replication_stall_of(&self, id: u64) -> Option<FaultId> {
        let pipe = self.pipes.get(&id)?;
        let fault = *self.stalled_replication.get(&(pipe.from, pipe.to))?;
        // The dialer states the purpose, and its pipe has the lower id.
        let purpose = self.pipes.get(&id.min(pipe.other))?.tap.purpose?;
        matches!(purpose, Purpose::Append | Purpose::Snapshot).then_some(fault)
    }

    pub(super) fn deliver(&mut self, id: u64, now: u64, trace: &Trace, woken: &mut Vec<Waker>) {
        let link_quality = self.link_quality;
        while let Some(pipe) = self.pipes.get_mut(&id)
            && pipe.flying.front().is_some_and(|(at, _)| *at <= now)
        {
            let (from, to, other) = (pipe.from, pipe.to, pipe.other);
            let size = pipe.flying.front().map_or(0, |(_, bytes)| bytes.len());
            let too_large =
                self.mtus.get(&from).filter(|(mtu, _)| size > *mtu).map(|(_, link)| link);
            let too_large = too_large.copied();
            // Of the two pipes of a stream, the one from the dialer has the lower id.
            let dial = if id < other { (from, to) } else { (to, from) };
            let blocked_dial = self.blocked_dials.get(&dial).copied();
            let cut = self.cut_by(from, to).or(too_large).or(blocked_dial);
            let cut = cut.or_else(|| self.replication_stall_of(id));
            let Some(pipe) = self.pipes.get_mut(&id) else { return };
            let held = cut.is_some() || pipe.silent;
            if held || self.random.per_mille(link_quality.lost_per_mille) {
                self.held_up += 1;
                self.coverage.mark_triggered(if held {
                    cut.unwrap_or(HEALING)
                } else {
                    self.link_quality_fault
                });
                let again = now + self.random.within(RETRY_MS.0, RETRY_MS.1);
                if let Some(front) = pipe.flying.front_mut() {
                    front.0 = again;
                }
                return;
            }
            if self.random.per_mille(link_quality.broken_per_mille) {
                trace.note("break", &[id, from, to], 0);
                self.coverage.mark_triggered(self.link_quality_fault);
                self.break_pipe(id);
                self.break_pipe(other);
                return;
            }
            let Some((_, bytes)) = pipe.flying.pop_front() else { return };
            trace.note("arrive", &[id, from, to], pipe.trace_hash(&bytes));
            pipe.delivery.record_packet(&bytes, now);
            pipe.flying_bytes -= bytes.len();
            pipe.ended |= bytes.is_empty();
            if pipe.discards {
                continue;
            }
            let resets = if bytes.is_empty() { pipe.closes_with_reset } else { pipe.reader_gone };
            if resets {
                if bytes.is_empty() && pipe.has_unread_write_by_name() {
                    self.coverage.reach("a write by name that was unread at a reset");
                }
                self.break_pipe(id);
                self.break_pipe(other);
                return;
            }
            woken.extend(pipe.reader.take());
            woken.extend(pipe.writer.take());
            if pipe.port != PEER_PORT {
                self.note_client_packet(id, &bytes);
            } else if !bytes.is_empty() {
                self.note_lateness(id);
            }
            self.pipes.entry(id).and_modify(|pipe| pipe.arrived.extend(bytes));
        }
    }
}
