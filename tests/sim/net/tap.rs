//! Decodes the frames written to a stream, to find its purpose, the votes and entries that are
//! acknowledged on it, and the frames for a later replay.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::Operation;
use oarlock_core::ids::LeaseId;
use oarlock_raft::transport::raft_messages::{AppendRequest, AppendResponse};
use oarlock_raft::transport::wire::{
    Hello, KIND_HELLO, KIND_REQUEST, KIND_RESPONSE, Purpose, Request, Response,
};
use oarlock_service::rpc::messages::RpcRequest;
use oarlock_storage::codec;
use oarlock_storage::types::{LogId, Vote};

/// The most bytes of one connection that are kept for a replay.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// The reply to the request with this number.
pub(super) struct TappedResponse {
    pub(super) number: u64,
    /// The vote that it grants. Replies to a pre-vote look the same, so check the request.
    pub(super) vote: Option<Vote>,
    pub(super) is_successful_append: bool,
}

impl TappedResponse {
    fn decode(number: u64, message: &[u8]) -> Self {
        let response = codec::decode::<Response>(message);
        let vote = match &response {
            Ok(Response::Vote(answer)) if answer.vote_granted => Some(answer.vote),
            _ => None,
        };
        let is_successful_append =
            matches!(response, Ok(Response::Append(AppendResponse::Success)));
        Self { number, vote, is_successful_append }
    }
}

/// What a node has told a peer to be on its disk.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Acknowledgement {
    Vote(Vote),
    /// The entries up to `last`, of the leader with this vote.
    Entries {
        leader: Vote,
        last: LogId,
    },
}

/// The frames of one direction so far.
#[derive(Default)]
pub(super) struct Tap {
    rest: Vec<u8>,
    pub(super) purpose: Option<Purpose>,
    /// Numbers of requests for a vote. Their replies arrive in the other direction.
    pub(super) asks: BTreeSet<u64>,
    /// What a success would acknowledge, for each append that has no reply yet.
    pub(super) appends: BTreeMap<u64, Acknowledgement>,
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
            let rest = self.rest.split_off(length);
            let whole = std::mem::replace(&mut self.rest, rest);
            let Some((number, message)) = payload.split_first_chunk::<8>() else { continue };
            let number = u64::from_le_bytes(*number);
            match kind {
                KIND_HELLO => {
                    self.purpose = codec::decode(message).ok().map(|hello: Hello| hello.purpose);
                    self.keep(whole);
                }
                KIND_REQUEST => self.request(number, message, whole),
                KIND_RESPONSE => answers.push(TappedResponse::decode(number, message)),
                _ => {}
            }
        }
        answers
    }

    /// Records a request for replay. Raft must tolerate duplicates of its own RPCs at any time.
    /// Forwarded client requests are excluded: TCP never duplicates data, and a request without an
    /// id would take effect twice.
    fn request(&mut self, number: u64, message: &[u8], whole: Vec<u8>) {
        if self.purpose == Some(Purpose::Append)
            && let Ok(Request::Append(append)) = codec::decode(message)
        {
            self.record_append(number, &append);
        }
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

    fn record_append(&mut self, number: u64, append: &AppendRequest) {
        if let Some(last) = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id) {
            self.appends.insert(number, Acknowledgement::Entries { leader: append.vote, last });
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
