//! What only the connections of clients have: keep-alive probes, and a record of when the node
//! could see that the client had gone.

use std::sync::{Arc, Mutex};

use super::pipes::Pipe;
use super::{Net, State};
use crate::trace::lock;

/// The times after which a node and a client give up a connection whose probes get no response.
const NODE_TIMEOUT_MS: u64 = 10_000;
const CLIENT_TIMEOUT_MS: u64 = 20_000;

/// The limits in "Late requests" of `docs/internals/protocols.md`. A node takes a close for a
/// half-close if it comes within 75 ms of the request. The node may not notice a pause of up to
/// 250 ms, so those 75 ms start again at the end of such a pause.
const HALF_CLOSE_MS: u64 = 75;
const UNNOTICED_PAUSE_MS_MAX: u64 = 250;

/// A node whose clock is slow needs one more millisecond to measure [`HALF_CLOSE_MS`].
const DRIFT_MS: u64 = 1;

/// When the packets of one direction of a stream have arrived. Clones share the record.
#[derive(Clone, Default)]
pub(crate) struct Delivery(Arc<Mutex<Arrivals>>);

/// Simulated times, in milliseconds.
#[derive(Default)]
struct Arrivals {
    /// A close before this time may count as a half-close.
    half_close_until: u64,
    close: Option<u64>,
    /// A reset or a timeout, which the receiver reads only after the bytes before it.
    error: Option<u64>,
    end: Option<u64>,
    /// Whether the latest request of the stream is a write that has only a name.
    is_write_by_name: bool,
}

impl Delivery {
    /// Returns the time from which the receiver could tell that the sender had disconnected, or at
    /// which it has ended the stream itself.
    pub(crate) fn disconnect_visible_at(&self) -> Option<u64> {
        let arrivals = lock(&self.0);
        let disconnect = arrivals.close.filter(|at| *at >= arrivals.half_close_until);
        // After a half-close, the receiver reads no more, and notices no reset.
        let error = arrivals.error.filter(|_| arrivals.close.is_none());
        let error = error.map(|at| at.max(arrivals.half_close_until));
        [disconnect, error, arrivals.end].into_iter().flatten().min()
    }

    pub(crate) fn set_write_by_name(&self, is_write_by_name: bool) {
        lock(&self.0).is_write_by_name = is_write_by_name;
    }

    pub(crate) fn is_write_by_name(&self) -> bool {
        lock(&self.0).is_write_by_name
    }

    /// Records an arriving packet. An empty one closes the stream.
    pub(super) fn record_packet(&self, bytes: &[u8], now: u64) {
        let mut arrivals = lock(&self.0);
        if bytes.is_empty() {
            arrivals.close = Some(now);
        } else {
            arrivals.half_close_until = now + HALF_CLOSE_MS + DRIFT_MS;
        }
    }

    /// Records a pause of the receiver that it may not have noticed.
    fn record_short_pause(&self, paused_at: u64, now: u64) {
        let mut arrivals = lock(&self.0);
        if [arrivals.close, arrivals.error].into_iter().flatten().all(|at| at >= paused_at) {
            arrivals.half_close_until = now + HALF_CLOSE_MS + DRIFT_MS;
        }
    }

    pub(super) fn record_error(&self, now: u64) {
        lock(&self.0).error.get_or_insert(now);
    }

    /// Records that the receiver has closed the stream, or that its process has ended.
    pub(super) fn record_end(&self, now: u64) {
        lock(&self.0).end.get_or_insert(now);
    }
}

impl Net {
    /// Records that a node resumes now from a pause.
    pub(crate) fn record_pause(&self, node: u64, paused_at: u64) {
        let now = self.now.ms();
        if now - paused_at > UNNOTICED_PAUSE_MS_MAX {
            return;
        }
        for pipe in lock(&self.state).pipes.values().filter(|pipe| pipe.to == node) {
            pipe.delivery.record_short_pause(paused_at, now);
        }
    }
}

impl State {
    /// Ends the streams of clients whose probes have been lost for too long.
    pub(super) fn probe_client_streams(&mut self, now: u64) {
        let to_nodes =
            self.pipes.iter().filter(|(_, pipe)| pipe.carries_requests() && !pipe.broken);
        for id in to_nodes.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.probe(id, now);
        }
    }

    /// Probes the stream whose requests the pipe `id` carries.
    fn probe(&mut self, id: u64, now: u64) {
        let Pipe { from, to, other, silent, has_timed_out, .. } = self.pipes[&id];
        let is_cut = self.cut_by(from, to).or(self.cut_by(to, from)).is_some();
        let is_lost = silent || is_cut || self.blocked_dials.contains_key(&(from, to));
        let pipe = self.pipes.get_mut(&id).expect("the pipe exists");
        pipe.probes_lost_since = is_lost.then(|| pipe.probes_lost_since.unwrap_or(now));
        let lost_ms = pipe.probes_lost_since.map_or(0, |since| now - since);

        // A node resets a connection that it has given up as soon as a probe reaches it.
        if lost_ms >= CLIENT_TIMEOUT_MS || (has_timed_out && !is_lost) {
            self.break_pipe(id);
            self.break_pipe(other);
        } else if lost_ms >= NODE_TIMEOUT_MS && !has_timed_out {
            if pipe.left || silent {
                self.coverage.reach("a close that never reached its node");
            }
            pipe.has_timed_out = true;
            pipe.delivery.record_error(now);
            pipe.reader.take().into_iter().for_each(std::task::Waker::wake);
            if let Some(responses) = self.pipes.get_mut(&other) {
                responses.silent = true;
            }
        }
    }

    /// Records the rare situations that the arrival of this packet completes.
    pub(super) fn note_client_packet(&self, id: u64, bytes: &[u8]) {
        let pipe = &self.pipes[&id];
        if !pipe.carries_requests() {
            if bytes.starts_with(b"HTTP/1.1 101") {
                self.coverage.reach("a multiplexed connection");
            } else if bytes.starts_with(b"HTTP/1.1 429") {
                self.coverage.reach("a request rejected by a quota");
            }
        } else if !bytes.is_empty() && pipe.left && pipe.delivery.is_write_by_name() {
            self.coverage.reach("a write by name that arrived after its client had disconnected");
        } else if bytes.is_empty() && pipe.has_unread_write_by_name() {
            self.coverage.reach("a write by name that was unread at a close");
        }
    }
}
