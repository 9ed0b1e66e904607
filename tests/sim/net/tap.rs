//! Decodes the frames written to a stream, to find its purpose, the votes granted on it, and the
//! frames for a later replay.

use std::collections::BTreeSet;

use oarlock_core::command::Operation;
use oarlock_core::ids::LeaseId;
use oarlock_raft::transport::wire::{
    Hello, KIND_HELLO, KIND_REQUEST, KIND_RESPONSE, Purpose, Request, Response,
};
use oarlock_service::rpc::messages::RpcRequest;
use oarlock_storage::codec;
use oarlock_storage::types::Vote;

/// The most bytes of one connection that are kept for a replay.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// The reply to the request with this number, and the vote that it grants.
pub(super) struct TappedResponse {
    pub(super) number: u64,
    pub(super) vote: Option<Vote>,
}

/// The frames of one direction so far.
#[derive(Default)]
pub(super) struct Tap {
    rest: Vec<u8>,
    pub(super) purpose: Option<Purpose>,
    /// Numbers of requests for a vote. Their replies arrive in the other direction.
    pub(super) asks: BTreeSet<u64>,
    /// Lease ids of the acquires that were forwarded since the network last took them.
    pub(super) forwarded: Vec<LeaseId>,
    kept: Vec<Vec<u8>>,
    kept_bytes: usize,
}

impl Tap {
    /// Adds written bytes and returns the replies that they complete.
    pub(super) fn hear(&mut self, bytes: &[u8]) -> Vec<TappedResponse> {
        self.rest.extend_from_slice(bytes);
        let mut answers = Vec::new();
        while let Ok(frame) = codec::parse(&self.rest, 0) {
            let (length, kind, payload) = (frame.bytes, frame.kind, frame.payload.to_vec());
            let whole: Vec<u8> = self.rest.drain(..length).collect();
            let Some((number, message)) = payload.split_first_chunk::<8>() else { continue };
            let number = u64::from_le_bytes(*number);
            match kind {
                KIND_HELLO => {
                    self.purpose = codec::decode(message).ok().map(|hello: Hello| hello.purpose);
                    self.keep(whole);
                }
                KIND_REQUEST => self.request(number, message, whole),
                KIND_RESPONSE => answers.push(TappedResponse { number, vote: granted(message) }),
                _ => {}
            }
        }
        answers
    }

    /// Records a request for replay. Raft must tolerate duplicates of its own RPCs at any time.
    /// Forwarded client requests are excluded: TCP never duplicates data, and a request without an
    /// id would take effect twice.
    fn request(&mut self, number: u64, message: &[u8], whole: Vec<u8>) {
        if self.purpose != Some(Purpose::Control) {
            return self.keep(whole);
        }
        match codec::decode(message) {
            Ok(Request::Vote(_)) => {
                self.asks.insert(number);
                self.keep(whole);
            }
            Ok(Request::Append(_) | Request::PreVote(_) | Request::Transfer(_)) => self.keep(whole),
            Ok(Request::Call(RpcRequest::Propose(command))) => {
                if let Operation::Acquire(acquire) = &command.operation
                    && let Some(claim) = acquire.plain_claim()
                {
                    self.forwarded.push(claim.lease_id);
                }
            }
            _ => {}
        }
    }

    fn keep(&mut self, frame: Vec<u8>) {
        if self.kept_bytes + frame.len() <= KEPT_BYTES_MAX {
            self.kept_bytes += frame.len();
            self.kept.push(frame);
        } else {
            // Keeps nothing after a gap: the receiver would reject a snapshot with a gap, which
            // tests nothing.
            self.kept_bytes = KEPT_BYTES_MAX;
        }
    }

    /// Takes the kept frames if they hold more than the hello.
    pub(super) fn take_kept(&mut self) -> Option<Vec<Vec<u8>>> {
        (self.kept.len() > 1).then(|| std::mem::take(&mut self.kept))
    }
}

/// The vote that a reply grants. Replies to a pre-vote look the same, so callers must check the
/// request.
fn granted(message: &[u8]) -> Option<Vote> {
    match codec::decode::<Response>(message) {
        Ok(Response::Vote(answer)) if answer.vote_granted => Some(answer.vote),
        _ => None,
    }
}
