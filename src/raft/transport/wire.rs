//! The messages between nodes. Every message is one frame of the codec, whose payload is a request
//! id and the message. The module `frame` moves frames over a stream.
//!
//! Variants and fields are part of the protocol: a change of either is a new `PROTOCOL`.

use std::fmt;
use std::io;

use oarlock_core::time::LeaseTime;
use oarlock_service::call::{Call, Join, MembersReply, NodeId, Reply};
use oarlock_service::error::ServiceError;
use oarlock_storage::codec;
use oarlock_storage::identity::Identity;
use oarlock_storage::starts::Start;
use oarlock_storage::types::{SnapshotMeta, TypeConfig, Vote};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::size::ENTRY_BYTES_MAX;
use crate::transport::admission::{HelloState, PeerReport};

/// Version of the protocol; both sides must speak the same.
pub const PROTOCOL: u16 = 6;

/// Kinds of frames, so that none is taken for another before it is decoded.
pub const KIND_HELLO: u8 = 0x68;
pub(super) const KIND_WELCOME: u8 = 0x77;
pub const KIND_REQUEST: u8 = 0x71;
pub const KIND_RESPONSE: u8 = 0x72;

/// Bytes of a snapshot in one frame: half of the largest such frame.
pub(super) const CHUNK_BYTES: usize = 512 * 1024;

/// Purpose of a connection. It carries nothing else, so that nothing small waits behind something
/// large.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Log entries, in order.
    Append,
    /// Votes, heartbeats, transfers of leadership, forwarded calls and beacons.
    Control,
    /// Snapshots, in order.
    Snapshot,
    /// Probes, offers of an identity and requests to join, before a node is part of a cluster.
    Birth,
}

impl Purpose {
    /// Returns the size of the largest frame. A longer one is refused by its length alone.
    ///
    /// An append holds at least one entry, so a limit below the largest entry would stop
    /// replication for good. The space above leaves room for the entries that share a read of the
    /// log.
    pub(super) const fn frame_bytes_max(self) -> usize {
        match self {
            Self::Append => 32 * 1024 * 1024,
            Self::Control => 16 * 1024 * 1024,
            Self::Snapshot | Self::Birth => 1024 * 1024,
        }
    }
}

const _: () = assert!(2 * ENTRY_BYTES_MAX < Purpose::Append.frame_bytes_max(), "an entry fits");

/// First frame of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub protocol: u16,
    pub purpose: Purpose,
    /// `None` before birth.
    pub cluster_id: Option<u128>,
    pub from: NodeId,
    /// Zero if the sender has none or does not know it.
    pub instance_id: u128,
    pub to: NodeId,
    /// What the sender has durably; `None` if it does not say.
    pub mark: Option<HelloState>,
    /// The highest behaviour level that the sender's build knows, and in the high byte the one at which it holds the log.
    pub level: u16,
}

/// Identity of the node that answers a hello.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// `None` before birth.
    pub cluster_id: Option<u128>,
    pub node_id: NodeId,
    /// Zero if the node has none or does not know it.
    pub instance_id: u128,
    /// What the node has durably; `None` if it does not say.
    pub mark: Option<HelloState>,
    /// The highest behaviour level that the node's build knows, and in the high byte the one at which it holds the log.
    pub level: u16,
}

/// Answer to a hello, or why the connection is refused.
pub type HelloReply = Result<Welcome, String>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    pub node_id: NodeId,
    /// The configured first members, as text to compare.
    pub first_members: Vec<(NodeId, String)>,
    /// The identity of the node, if it has one. One without members names a running cluster that
    /// calls the node.
    pub identity: Option<Identity>,
}

/// State of the leader, which it sends to its followers at every heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beacon {
    pub leader_id: NodeId,
    pub term: u64,
    /// Time since a majority acknowledged the leader.
    pub quorum_age_ms: Option<u64>,
    pub lease_time: LeaseTime,
    /// Index of the newest entry that the leader has applied. A node that has applied less has
    /// older state.
    pub applied_index: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    Transfer(TransferLeaderRequest<TypeConfig>),
    SnapshotBegin {
        vote: Vote,
        meta: SnapshotMeta,
        bytes: u64,
    },
    SnapshotChunk {
        offset: u64,
        bytes: Bytes,
    },
    Call(Call),
    /// The caller of that request is gone. No answer.
    Cancel,
    /// No answer.
    Beacon(Beacon),
    Probe,
    /// Offers an identity in a new cluster. It is `joined` if a person asked for that cluster.
    Birth(Identity),
    /// Nothing to ask; the answer shows that the peer lives.
    Ping,
    /// From a machine with an invitation. The node that receives it asks the leader.
    Join(Box<Join>),
    /// A call on behalf of the caller who showed that credential.
    CallAs(String, Call),
    /// What both nodes have on their disks: the first request of a connection. A leader repeats it without
    /// an answer while its log grows.
    Report(PeerReport),
    /// Replaces `Report` as the first request between nodes of feature level 7. It adds the
    /// incarnations that the sender has recorded or is connected to.
    ReportWithStarts(PeerReport, Vec<(NodeId, Start)>),
    /// The dialer has found that the two nodes committed different entries, and closes the
    /// connection. No response. Since feature level 7.
    Diverged,
}

impl Request {
    /// A call on behalf of the client who showed the credential `by`, if any.
    pub(super) fn call(by: Option<String>, call: Call) -> Self {
        match by {
            Some(by) => Self::CallAs(by, call),
            None => Self::Call(call),
        }
    }
}

/// Returns the error for a request that came over a connection for another purpose.
pub(super) fn misplaced() -> io::Error {
    io::Error::other("this connection is not for that")
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Append(AppendEntriesResponse<TypeConfig>),
    Vote(VoteResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
    SnapshotWanted,
    Snapshot(SnapshotResponse<TypeConfig>),
    Call(Result<Reply, ServiceError>),
    Probe(ProbeReply),
    Birth(Result<(), String>),
    /// The peer could not answer: it is starting or stopping, or its disk failed.
    Failed(String),
    Pong,
    Join(JoinReply),
    /// The report of the other end, and why it refuses this process, if it does.
    Report(PeerReport, Option<String>),
}

/// The leader's answer, or why it could not be asked. In that case the machine may ask again.
pub type JoinReply = Result<MembersReply, String>;

impl Response {
    /// Returns the error for an answer of the wrong kind.
    pub(super) fn unexpected(self) -> io::Error {
        match self {
            Self::Failed(why) => io::Error::other(why),
            _ => io::Error::other("the answer is of another kind"),
        }
    }
}

/// Bytes that are encoded as one piece. serde would encode a `Vec<u8>` as a list of numbers.
#[derive(Debug, PartialEq, Eq)]
pub struct Bytes(pub Vec<u8>);

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

struct BytesVisitor;

impl Visitor<'_> for BytesVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
        Ok(Bytes(bytes))
    }
}

/// Encodes a message as a whole frame.
pub(super) fn frame<T: Serialize>(kind: u8, id: u64, message: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(codec::USUAL_BYTES);
    codec::frame(kind, 0, &mut bytes, |out| {
        out.extend_from_slice(&id.to_le_bytes());
        codec::encode_into(message, out);
    });
    bytes
}

pub(super) fn request(id: u64, request: &Request) -> Vec<u8> {
    frame(KIND_REQUEST, id, request)
}

pub(super) fn response(id: u64, response: &Response) -> Vec<u8> {
    frame(KIND_RESPONSE, id, response)
}
