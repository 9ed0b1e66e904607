//! Test fixtures: a fake Raft, nodes that serve it on loopback, and an in-memory network.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::identity::Identity;
use oarlock_storage::log::SubmittedState;
use oarlock_storage::snapshot::{SnapshotFile, SnapshotReceiver, Snapshots};
use oarlock_storage::types::{
    LogEntry, LogId, Member, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use openraft::vote::RaftLeaderIdExt;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use crate::transport::NetworkFactory;
use crate::transport::handlers::Handlers;
use crate::transport::local_node::LocalNode;
use crate::transport::peers::Peers;
use crate::transport::raft_messages::{AppendResponse, VoteResponse};
use crate::transport::raft_peer::RaftPeer;
use crate::transport::server;
use crate::transport::stream::{Connector, Stream, Tcp};
use crate::transport::wire::{Request, Response};

pub(super) const CLUSTER: u128 = 7;

type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

pub(super) fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(3, 1), index)
}

pub(super) fn vote() -> Vote {
    Vote::new_committed(3, 1)
}

/// An append of one blank entry.
pub(super) fn append(index: u64) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: vote(),
        prev_log_id: index.checked_sub(1).map(log_id),
        entries: vec![<LogEntry as openraft::entry::RaftEntry>::new_blank(log_id(index))],
        leader_commit: None,
    }
}

pub(super) fn member(id: NodeId) -> Member {
    Member { instance_id: 100 + u128::from(id), ..Member::default() }
}

/// Returns the identity of a node in a cluster that nodes 1 to 3 bootstrapped.
pub(super) fn identity(node_id: NodeId, cluster_id: u128) -> Identity {
    let members = (1..=3).map(|id| (id, member(id))).collect();
    Identity { cluster_id, node_id, members, joined: true, invited: false }
}

/// A request that the fake Raft received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RaftCall {
    Appended(Option<u64>),
    Voted,
    PreVoted,
    Transferred,
    Installed(SnapshotMeta),
}

/// A fake Raft that accepts and records all requests.
pub(super) struct FakeRaft {
    pub(super) did: Mutex<Vec<RaftCall>>,
    /// Each append with entries waits for a permit, which simulates its fsync.
    pub(super) disk: Semaphore,
    door: Semaphore,
    pub(super) installed: Mutex<Option<SnapshotFile>>,
    pub(super) snapshots: Snapshots,
    pub(super) members: BTreeMap<NodeId, Member>,
    _dir: tempfile::TempDir,
}

impl FakeRaft {
    pub(super) fn new(members: BTreeMap<NodeId, Member>) -> Arc<Self> {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let snapshots = Snapshots::open(dir.path(), CLUSTER, None).expect("the store opens");
        Arc::new(Self {
            did: Mutex::default(),
            disk: Semaphore::new(0),
            door: Semaphore::new(1_000),
            installed: Mutex::default(),
            snapshots,
            members,
            _dir: dir,
        })
    }

    /// Lets all appends complete immediately from now on.
    pub(super) fn flow(&self) {
        self.disk.add_permits(1_000_000);
    }

    async fn agree(&self, request: Request) -> io::Result<Response> {
        match request {
            Request::Append(rpc) => {
                // The real Raft receives requests through a channel, which may make a busy task
                // yield. This semaphore has the same effect.
                let _through = self.door.acquire().await.map_err(io::Error::other)?;
                self.note(RaftCall::Appended(rpc.entries.last().map(|entry| entry.log_id.index)));
                // A heartbeat needs no disk.
                if !rpc.entries.is_empty() {
                    self.disk.acquire().await.map_err(io::Error::other)?.forget();
                }
                Ok(Response::Append(AppendResponse::Success))
            }
            Request::Vote(rpc) => {
                self.note(RaftCall::Voted);
                Ok(Response::Vote(VoteResponse {
                    vote: rpc.vote,
                    vote_granted: true,
                    last_log_id: None,
                }))
            }
            Request::PreVote(rpc) => {
                self.note(RaftCall::PreVoted);
                Ok(Response::Vote(VoteResponse {
                    vote: rpc.vote,
                    vote_granted: false,
                    last_log_id: None,
                }))
            }
            Request::Transfer(_) => {
                self.note(RaftCall::Transferred);
                Ok(Response::Transfer(Ok(())))
            }
            other => Err(io::Error::other(format!("this is not for Raft: {other:?}"))),
        }
    }

    fn note(&self, did: RaftCall) {
        self.did.lock().expect("no thread panicked").push(did);
    }

    pub(super) fn appended(&self) -> Vec<Option<u64>> {
        let did = self.did.lock().expect("no thread panicked");
        let indexes = did.iter().filter_map(|did| match did {
            RaftCall::Appended(index) => Some(*index),
            _ => None,
        });
        indexes.collect()
    }
}

impl RaftPeer for Arc<FakeRaft> {
    fn respond(&self, request: Request) -> BoxFuture<'static, io::Result<Response>> {
        let fake = Arc::clone(self);
        async move { fake.agree(request).await }.boxed()
    }

    fn follows(&self, vote: Vote) -> BoxFuture<'static, bool> {
        std::future::ready(vote == self::vote()).boxed()
    }

    fn is_disk_hung(&self) -> bool {
        false
    }

    fn receive(&self) -> io::Result<SnapshotReceiver> {
        self.snapshots.receive()
    }

    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> BoxFuture<'static, io::Result<SnapshotResponse<TypeConfig>>> {
        self.note(RaftCall::Installed(meta));
        *self.installed.lock().expect("no thread panicked") = Some(snapshot);
        std::future::ready(Ok(SnapshotResponse::new(vote))).boxed()
    }

    fn member(&self, id: NodeId) -> Option<Member> {
        self.members.get(&id).cloned()
    }
}

/// Reimplements the row hash of snapshots, which the storage crate does not export.
fn row_hash(key: &[u8], value: &[u8]) -> u64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut state = 0xcbf2_9ce4_8422_2325_u64;
    for part in [key, value] {
        state = (state ^ part.len() as u64).wrapping_mul(STEP);
        for chunk in part.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            state = (state ^ u64::from_le_bytes(word)).wrapping_mul(STEP);
            state ^= state >> 29;
        }
    }
    for factor in [0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53] {
        state = (state ^ (state >> 33)).wrapping_mul(factor);
    }
    state ^ (state >> 33)
}

/// A snapshot of this many rows of a kilobyte.
pub(super) fn snapshot(dir: &Snapshots, rows: u64) -> SnapshotFile {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(rows)),
        last_membership: StoredMembership::default(),
    };
    let mut writer = dir.begin(meta, rows).expect("the snapshot file is created");
    let mut sum = 0_u64;
    for row in 0..rows {
        let (key, value) = (row.to_be_bytes(), [row.to_le_bytes()[0]; 1024]);
        writer.push(&key, &value).expect("the row is written");
        sum = sum.wrapping_add(row_hash(&key, &value));
    }
    writer.finish(sum).expect("the snapshot is written")
}

/// A node that listens on loopback. Dropping it closes all its connections.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) address: String,
    pub(super) local: Arc<LocalNode>,
    pub(super) handlers: Arc<Handlers>,
    pub(super) raft: Arc<FakeRaft>,
    task: JoinHandle<()>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Node {
    /// Starts node `id` of the cluster, with Raft running.
    pub(super) async fn start(id: NodeId) -> Self {
        let node = Self::start_as(id, Some(identity(id, CLUSTER)), "127.0.0.1:0").await;
        node.run_raft();
        node
    }

    pub(super) async fn start_as(id: NodeId, identity: Option<Identity>, address: &str) -> Self {
        let listener = TcpListener::bind(address).await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        let local = LocalNode::new(id, vec![(id, address.clone())], identity);
        let handlers = Arc::new(Handlers::default());
        let raft = FakeRaft::new(BTreeMap::from([1, 9].map(|id| (id, member(id)))));
        let serving = server::listen(Box::new(listener), Arc::clone(&local), Arc::clone(&handlers));
        let task = tokio::spawn(serving);
        Self { id, address, local, handlers, raft, task }
    }

    /// Lets peers reach Raft from now on.
    pub(super) fn run_raft(&self) {
        assert!(self.handlers.raft.set(Arc::new(Arc::clone(&self.raft))).is_ok());
    }

    /// Kills the node and waits until its listener is closed.
    pub(super) async fn kill(mut self) {
        self.task.abort();
        let _cancelled = (&mut self.task).await;
    }
}

/// Returns the peers of node 1, which knows the address of `to`.
pub(super) fn peers(to: &Node) -> Arc<Peers> {
    peers_as(1, Some(identity(1, CLUSTER)), to.id, &to.address)
}

pub(super) fn peers_as(
    id: NodeId,
    identity: Option<Identity>,
    to: NodeId,
    address: &str,
) -> Arc<Peers> {
    Peers::new(LocalNode::new(id, vec![(to, address.to_owned())], identity), Arc::new(Tcp))
}

/// Creates the network factory of a node whose log is empty.
pub(super) fn factory(peers: Arc<Peers>) -> NetworkFactory {
    NetworkFactory::new(peers, watch::channel(SubmittedState::default()).1)
}

/// An in-memory network that passes the remote end of each connection to the test.
pub(super) struct MemoryNetwork(mpsc::Sender<DuplexStream>);

impl MemoryNetwork {
    pub(super) fn new() -> (Arc<Self>, mpsc::Receiver<DuplexStream>) {
        let (sender, receiver) = mpsc::channel(16);
        (Arc::new(Self(sender)), receiver)
    }
}

pub(super) fn halves(stream: DuplexStream) -> Stream {
    let (reader, writer) = tokio::io::split(stream);
    Stream { reader: Box::new(reader), writer: Box::new(writer), certified: None }
}

impl Connector for MemoryNetwork {
    fn connect(&self, _to: NodeId, _address: String) -> BoxFuture<'static, io::Result<Stream>> {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let sent = self.0.try_send(far).map_err(|_| io::ErrorKind::ConnectionRefused.into());
        std::future::ready(sent.map(|()| halves(near))).boxed()
    }
}
