//! The messages of the peer protocol.
//!
//! Each message is one frame whose payload is a request id followed by the encoded message. The
//! encoding is positional, so variants and fields must never be reordered. An incompatible change
//! requires a new `PROTOCOL`. An id may also be a time, as `late_requests` describes.

use std::fmt;
use std::io;

use oarlock_core::time::LeaseTime;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{
    JoinRequest, MembershipResponse, NodeId, RpcRequest, RpcResponse,
};
use oarlock_storage::codec;
use oarlock_storage::identity::Identity;
use oarlock_storage::incarnation::Incarnation;
use oarlock_storage::types::{SnapshotMeta, TypeConfig, Vote};
use openraft::raft::{SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse};
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::entry_size::ENTRY_BYTES_MAX;
use crate::transport::raft_messages::{AppendRequest, AppendResponse, VoteRequest, VoteResponse};
use crate::transport::verification::{HelloState, PeerReport};

/// Version of the peer protocol. Both sides must use the same version.
pub const PROTOCOL: u16 = 6;

/// Frame kinds. They are checked before decoding, so that no message is decoded as the wrong type.
pub const KIND_HELLO: u8 = 0x68;
pub(super) const KIND_WELCOME: u8 = 0x77;
pub const KIND_REQUEST: u8 = 0x71;
pub const KIND_RESPONSE: u8 = 0x72;

/// A flag in the request id of a welcome: the listener accepts connections with
/// [`Purpose::Reverse`]. Release 0.6.0 opens none without it.
pub(super) const ACCEPTS_REVERSE: u64 = 1;

/// A flag in the request id of a hello: the dialer wants only the welcome, as `cluster_query`
/// describes. Releases up to 0.5.0 send zero there, and ignore the id.
pub(super) const QUERIES_CLUSTER: u64 = 1;

/// Size of a snapshot chunk: half of the maximum frame size of a snapshot connection.
pub(super) const CHUNK_BYTES: usize = 512 * 1024;

/// The class of traffic that a connection carries. Separate connections keep small messages from
/// waiting behind large ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Log entries, in order.
    Append,
    /// Votes, heartbeats, leadership transfers, forwarded client requests and beacons.
    Control,
    /// Snapshots, in order.
    Snapshot,
    /// Probes, identity offers, join requests and queries for contacts. The nodes need not belong to
    /// a cluster yet.
    Bootstrap,
    /// Forwarded client requests, from the listener to the dialer.
    Reverse,
}

impl Purpose {
    /// Returns the value of the `purpose` field in log lines.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Append => "Append",
            Self::Control => "Control",
            Self::Snapshot => "Snapshot",
            Self::Bootstrap => "Bootstrap",
            Self::Reverse => "Reverse",
        }
    }

    /// Returns the maximum frame size. A longer frame is rejected as soon as its header is read.
    ///
    /// An append holds at least one entry, so a limit below the largest entry would stop
    /// replication permanently. The headroom is for other entries that are read from the log
    /// together with it.
    pub(super) const fn frame_bytes_max(self) -> usize {
        match self {
            Self::Append => 32 * 1024 * 1024,
            Self::Control | Self::Reverse => 16 * 1024 * 1024,
            Self::Snapshot | Self::Bootstrap => 1024 * 1024,
        }
    }
}

const _: () = assert!(
    2 * ENTRY_BYTES_MAX < Purpose::Append.frame_bytes_max(),
    "a frame must be able to hold a log entry"
);

/// The first message on a connection, in which the dialer identifies itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub protocol: u16,
    pub purpose: Purpose,
    /// `None` if the sender has no identity yet.
    pub cluster_id: Option<u128>,
    pub from: NodeId,
    /// Zero if the sender's instance id is unknown.
    pub instance_id: u128,
    pub to: NodeId,
    /// The sender's process and durable state, if it provides them.
    pub mark: Option<HelloState>,
    /// The highest supported feature level in the low byte, and the pinned level in the high byte.
    pub level: u16,
}

/// The listener's response to an accepted hello, in which it identifies itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// `None` if the node has no identity yet.
    pub cluster_id: Option<u128>,
    pub node_id: NodeId,
    /// Zero if the node's instance id is unknown.
    pub instance_id: u128,
    /// The node's process and durable state, if it provides them.
    pub mark: Option<HelloState>,
    /// The highest supported feature level in the low byte, and the pinned level in the high byte.
    pub level: u16,
}

/// The response to a hello: a welcome, or the reason for rejecting the connection.
pub type HelloReply = Result<Welcome, String>;

/// A node's response to a bootstrap probe. New nodes probe each other to check that they have the
/// same initial members, and whether the cluster already exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    pub node_id: NodeId,
    /// The configured initial members and their peer addresses, which must be equal on all nodes.
    pub first_members: Vec<(NodeId, String)>,
    /// The node's identity, if it has one. An identity without members instead describes a foreign
    /// cluster that has contacted the node.
    pub identity: Option<Identity>,
}

/// The status message that the leader sends at every heartbeat. Followers use it to bound the age
/// of their state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beacon {
    pub leader_id: NodeId,
    pub term: u64,
    /// Time since a quorum acknowledged the leader; `None` if the leader is not serving yet.
    pub quorum_age_ms: Option<u64>,
    pub lease_time: LeaseTime,
    /// The leader's applied index. The beacon describes a follower's state once it reaches this
    /// index.
    pub applied_index: u64,
}

/// A message from the dialer to the listener, after the hello. On a reverse connection, the two
/// change roles after the handshake.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Append(AppendRequest),
    Vote(VoteRequest),
    PreVote(VoteRequest),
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
    Call(RpcRequest),
    /// Cancels the request with the same request id. No response.
    Cancel,
    /// No response.
    Beacon(Beacon),
    Probe,
    /// Offers an identity in a new cluster. Here `Identity::joined` means that the bootstrap is
    /// forced.
    Bootstrap(Identity),
    /// A liveness check. The response is `Pong`.
    Ping,
    /// A request to join with a join token. The receiver forwards it to the leader.
    Join(Box<JoinRequest>),
    /// A forwarded request on behalf of the client with this credential.
    CallAs(String, RpcRequest),
    /// The durable state of both nodes, which a leader sends as a one-way message while its log
    /// grows.
    Report(PeerReport),
    /// The first request of a connection: a `Report` with the incarnations that the sender has
    /// recorded or is connected to.
    ReportWithIncarnations(PeerReport, Vec<(NodeId, Incarnation)>),
    /// The dialer has found that the two nodes committed different entries, and closes the
    /// connection. No response.
    Diverged,
    /// Asks to which members the node can connect. It is sent on a bootstrap connection.
    Contacts,
}

impl Request {
    /// Wraps a forwarded request, with the client's credential if there is one.
    pub(super) fn call(credential_id: Option<String>, request: RpcRequest) -> Self {
        match credential_id {
            Some(credential_id) => Self::CallAs(credential_id, request),
            None => Self::Call(request),
        }
    }
}

/// Returns the error for a request that does not match the purpose of its connection.
pub(super) fn misplaced() -> io::Error {
    io::Error::other("request not allowed on this peer connection")
}

/// The listener's response to the [`Request`] with the same request id.
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Append(AppendResponse),
    Vote(VoteResponse),
    Transfer(TransferLeaderResponse<TypeConfig>),
    SnapshotWanted,
    Snapshot(SnapshotResponse<TypeConfig>),
    Call(Result<RpcResponse, ServiceError>),
    Probe(ProbeReply),
    Bootstrap(Result<(), String>),
    /// The peer could not handle the request: it is starting or stopping, or its disk failed.
    Failed(String),
    Pong,
    Join(JoinReply),
    /// The listener's report, and its reason for rejecting the dialer, if any.
    Report(PeerReport, Option<String>),
    Contacts(Vec<NodeId>),
}

/// The leader's response to a join request, or a retryable error if the leader was not reached.
pub type JoinReply = Result<MembershipResponse, String>;

impl Response {
    /// Converts a `Failed` response, or a response of the wrong kind, to an error.
    pub(super) fn unexpected(self) -> io::Error {
        match self {
            Self::Failed(reason) => io::Error::other(reason),
            _ => io::Error::other("unexpected response type"),
        }
    }
}

/// A byte string that is encoded in one piece. serde would encode a `Vec<u8>` element by element.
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

/// A serde visitor that decodes a byte string in a peer message as one buffer instead of byte by
/// byte.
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

/// Encodes a message as a complete frame.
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
