//! Evidence that the cluster has lost its quorum, for the messages of failed calls and lost locks.
//!
//! A node without a leader holds a request until its deadline, and then responds with `no-leader`.
//! Many requests end earlier, and the other nodes only refuse the connection, so the errors of the
//! attempts would not show the cause. The evidence is shared by all requests of a client, because a
//! lock is lost while its renewal is still in flight.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use hyper::StatusCode;

use crate::transport::connection::RawResponse;
use crate::wire::Problem;

// The kinds of evidence, from the weakest to the strongest.
const NONE: u8 = 0;
const SILENCE: u8 = 1;
const NO_LEADER: u8 = 2;

/// The strongest evidence of a lost quorum since a node last served a request.
#[derive(Default)]
pub(crate) struct QuorumHint(AtomicU8);

impl QuorumHint {
    /// Records that a request that needs the leader was sent, and has had no timely response.
    pub(crate) fn record_silence(&self) {
        self.0.fetch_max(SILENCE, Relaxed);
    }

    pub(crate) fn record_response(&self, (status, body): &RawResponse) {
        if *status == StatusCode::SERVICE_UNAVAILABLE
            && serde_json::from_slice(body)
                .is_ok_and(|problem: Problem| problem.kind == "no-leader")
        {
            self.0.store(NO_LEADER, Relaxed);
        } else if *status != StatusCode::GATEWAY_TIMEOUT {
            // After a 504, the node has had no response from its leader either.
            self.clear();
        }
    }

    pub(crate) fn clear(&self) {
        // Nearly all calls need no write to the value that all tasks share.
        if self.0.load(Relaxed) != NONE {
            self.0.store(NONE, Relaxed);
        }
    }

    /// Whether a node has reported that it has no leader. Silence can also mean a hung node.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.0.load(Relaxed) == NO_LEADER
    }

    pub(crate) fn text(&self) -> Option<&'static str> {
        match self.0.load(Relaxed) {
            NO_LEADER => Some("no reachable node has a leader with a quorum"),
            SILENCE => {
                Some("a connected node does not respond, so the cluster may have lost its quorum")
            }
            _ => None,
        }
    }
}
