//! What only the connections of clients have: keep-alive probes, and a record of when the node
//! could see that the client had gone.

use std::sync::{Arc, Mutex};

use super::State;
use super::pipes::Pipe;
use crate::trace::lock;

/// The times after which a node and a client give up a connection whose probes get no response.
const NODE_TIMEOUT_MS: u64 = 10_000;
const CLIENT_TIMEOUT_MS: u64 = 20_000;

/// A node may take a close for a half-close if it arrives this soon after the request. The manual
/// states 75 ms, or 250 ms if the node pauses briefly.
const HALF_CLOSE_MS_MAX: u64 = 300;

/// When the packets of one direction of a stream have arrived. Clones share the record.
#[derive(Clone, Default)]
pub(crate) struct Delivery(Arc<Mutex<Arrivals>>);

/// Simulated times, in milliseconds.
#[derive(Default)]
struct Arrivals {
    last_data: u64,
    close: Option<u64>,
    end: Option<u64>,
}

impl Delivery {
    /// Returns the time from which the receiver could tell that the sender had disconnected, or at
    /// which it has ended the stream itself.
    pub(crate) fn disconnect_visible_at(&self) -> Option<u64> {
        let arrivals = lock(&self.0);
        let disconnect = arrivals.close.filter(|at| *at >= arrivals.last_data + HALF_CLOSE_MS_MAX);
        disconnect.into_iter().chain(arrivals.end).min()
    }

    /// Records an arriving packet. An empty one closes the stream.
    pub(super) fn record_packet(&self, bytes: &[u8], now: u64) {
        let mut arrivals = lock(&self.0);
        if bytes.is_empty() {
            arrivals.close = Some(now);
        } else {
            arrivals.last_data = now;
        }
    }

    /// Records that the receiver has closed the stream or lost it, or that its process has ended.
    pub(super) fn record_end(&self, now: u64) {
        lock(&self.0).end.get_or_insert(now);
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
        let is_lost = silent || self.cut_by(from, to).or(self.cut_by(to, from)).is_some();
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
            pipe.delivery.record_end(now);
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
        } else if !bytes.is_empty() && pipe.left {
            self.coverage.reach("a request that arrived after its client had disconnected");
        } else if bytes.is_empty() && !pipe.arrived.is_empty() {
            self.coverage.reach("a request that was unread when its client disconnected");
        }
    }
}
