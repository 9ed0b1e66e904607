//! The channels to all peers, and the RPCs that are not part of Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{
    JoinRequest, MembershipResponse, NodeId, RpcRequest, RpcResponse,
};
use oarlock_storage::identity::Identity;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::Member;

use crate::transport::append_timeout::AppendTimeout;
use crate::transport::channel::PeerChannel;
use crate::transport::feature_levels::{self, LEVEL_OF_REPORTS};
use crate::transport::forward_batch::{self, ForwardBatch};
use crate::transport::local_node::LocalNode;
use crate::transport::stream::Connector;
use crate::transport::wire::{Beacon, JoinReply, ProbeReply, Purpose, Request, Response};

/// Timeout of a probe or an identity offer. The caller retries.
const BOOTSTRAP_DEADLINE: Duration = Duration::from_secs(2);

/// Timeout of a join request, including the membership change on the leader. The caller retries.
const JOIN_DEADLINE: Duration = Duration::from_secs(15);

/// Maximum number of removed members that are dialed; the highest ids are kept. A bootstrap needs
/// all initial members, so reaching one of them is enough to prevent it.
const REMOVED_MEMBERS_MAX: usize = 32;

/// The three channels to one peer, and the state of the requests that use them.
pub(super) struct PeerChannels {
    pub(super) append: PeerChannel,
    pub(super) control: Arc<PeerChannel>,
    pub(super) snapshot: PeerChannel,
    pub(super) append_timeout: AppendTimeout,
    /// Each running snapshot transfer holds a clone, so the reference count reveals the transfers.
    pub(super) snapshot_transfers: Arc<()>,
    batch: ForwardBatch,
}

/// The outbound connections of a node to all its peers.
pub struct Peers {
    pub local: Arc<LocalNode>,
    connector: Arc<dyn Connector>,
    channels: Mutex<BTreeMap<NodeId, Arc<PeerChannels>>>,
    /// A channel to each removed member whose address is known.
    removed_members: Mutex<BTreeMap<NodeId, Arc<PeerChannel>>>,
}

impl Peers {
    /// Creates channels to the initial members. Other peers are added from the membership.
    pub fn new(local: Arc<LocalNode>, connector: Arc<dyn Connector>) -> Arc<Self> {
        let removed_members = Mutex::default();
        let peers = Self { local, connector, channels: Mutex::default(), removed_members };
        for (id, address) in &peers.local.first_members {
            peers.upsert(*id, address, 0);
        }
        Arc::new(peers)
    }

    /// Adds or updates the members' addresses. openraft reports only the nodes to which it
    /// replicates, but a follower may have to forward requests to any member.
    pub fn set_members<'a>(&self, members: impl Iterator<Item = (NodeId, &'a Member)>) {
        let removed = self.local.removed.borrow().clone();
        let others = |id: &NodeId| *id != self.local.node_id && !removed.contains(id);
        for (id, member) in members.filter(|(id, _)| others(id)) {
            self.upsert(id, &member.peer_address, member.instance_id);
        }
    }

    /// Sets the removed members. This node closes its channels to them and rejects their
    /// connections. It still dials them with [`Self::dial_removed_members`].
    pub fn set_removed(&self, removed: BTreeSet<NodeId>) {
        let mut channels = lock(&self.channels);
        for (id, gone) in channels.extract_if(.., |id, _| removed.contains(id)) {
            self.add_removed_member(id, &gone.control.address());
        }
        drop(channels);
        self.local.set_removed(removed);
    }

    /// Sets the address of a removed member, unless one is known.
    pub fn add_removed_member(&self, id: NodeId, address: &str) {
        if id == self.local.node_id {
            return;
        }
        let mut removed_members = lock(&self.removed_members);
        removed_members
            .entry(id)
            .or_insert_with(|| Arc::new(self.channel(id, address, Purpose::Control)));
        while removed_members.len() > REMOVED_MEMBERS_MAX {
            removed_members.pop_first();
        }
    }

    /// Performs a handshake with each removed member's address that is not `in_use` by a current
    /// member.
    ///
    /// If such a host restarts with an empty data directory, the hello shows it that the cluster
    /// exists, and keeps it from bootstrapping a second one.
    pub async fn dial_removed_members(&self, in_use: &BTreeSet<String>) {
        let channels: Vec<_> = lock(&self.removed_members).values().cloned().collect();
        let left = channels.into_iter().filter(|channel| !in_use.contains(&channel.address()));
        let calls = left.map(|channel| async move {
            if let Ok(connection) = channel.connection().await {
                connection.close();
            }
        });
        join_all(calls).await;
    }

    /// Sets an additional address at which to dial a member that announced a move.
    pub fn expect_at(&self, id: NodeId, address: &str) {
        if let Some(known) = lock(&self.channels).get(&id) {
            for channel in [&known.append, &*known.control, &known.snapshot] {
                channel.expect_at(address);
            }
        }
    }

    /// Returns whether this node is sending a snapshot to the peer, or waits for its installation.
    pub(crate) fn is_sending_snapshot(&self, id: NodeId) -> bool {
        let channels = lock(&self.channels);
        channels.get(&id).is_some_and(|peer| Arc::strong_count(&peer.snapshot_transfers) > 1)
    }

    /// Returns the channels to a peer, creating them if necessary, and updates its address.
    pub(super) fn upsert(&self, id: NodeId, address: &str, instance_id: u128) -> Arc<PeerChannels> {
        let mut channels = lock(&self.channels);
        let known = channels.entry(id).or_insert_with(|| {
            let channel = |purpose| self.channel(id, address, purpose);
            Arc::new(PeerChannels {
                append: channel(Purpose::Append),
                control: Arc::new(channel(Purpose::Control)),
                snapshot: channel(Purpose::Snapshot),
                append_timeout: AppendTimeout::default(),
                snapshot_transfers: Arc::default(),
                batch: ForwardBatch::default(),
            })
        });
        for channel in [&known.append, &*known.control, &known.snapshot] {
            channel.set_location(address, instance_id);
        }
        Arc::clone(known)
    }

    fn channel(&self, id: NodeId, address: &str, purpose: Purpose) -> PeerChannel {
        let connector = Arc::clone(&self.connector);
        PeerChannel::new(Arc::clone(&self.local), connector, id, address.to_owned(), purpose)
    }

    fn others(&self) -> Vec<Arc<PeerChannels>> {
        let channels = lock(&self.channels);
        let others = channels.iter().filter(|(id, _)| **id != self.local.node_id);
        others.map(|(_, channels)| Arc::clone(channels)).collect()
    }

    /// Forwards a request to another node, on behalf of the client with the credential `by`, if
    /// any. Dropping the future cancels the request at that node.
    pub async fn forward(
        &self,
        to: NodeId,
        by: Option<String>,
        call: RpcRequest,
    ) -> Result<RpcResponse, ForwardError> {
        let not_sent = |why: &str| ForwardError::NotSent(why.to_owned());
        let channels =
            lock(&self.channels).get(&to).cloned().ok_or_else(|| not_sent("unknown member"))?;
        let level = call.level();
        if level > feature_levels::FIRST {
            let known = self
                .local
                .levels
                .of(to)
                .ok_or_else(|| not_sent("no handshake with that node yet"))?;
            if known < level {
                if call.required_feature_level().is_some() {
                    return Err(ForwardError::Remote(ServiceError::NotUpgraded));
                }
                return Err(ForwardError::Remote(ServiceError::Overloaded(format!(
                    "node {to} runs an older release that does not support this request; upgrade \
                     all nodes"
                ))));
            }
        }
        let many = RpcRequest::ProposeAll(Vec::new());
        let knows_many = self.local.levels.of(to) >= Some(many.level());
        let call = match call {
            RpcRequest::Propose(command) if knows_many && forward_batch::is_batchable(&command) => {
                match channels.batch.forward(&channels.control, by.clone(), command).await {
                    Ok(response) => return response,
                    Err(command) => RpcRequest::Propose(command),
                }
            }
            call => call,
        };
        channels.control.call(&Request::call(by, call)).await
    }

    /// Sends the leader's status to every connected peer.
    pub fn broadcast_beacon(&self, beacon: &Beacon) {
        for channels in self.others() {
            channels.control.notify(&Request::Beacon(beacon.clone()));
        }
    }

    /// Reports this node's durable state to every connected peer that supports reports.
    pub fn report(&self) {
        let channels: Vec<_> =
            lock(&self.channels).iter().map(|(id, it)| (*id, Arc::clone(it))).collect();
        for (id, channels) in channels.into_iter().filter(|(id, _)| *id != self.local.node_id) {
            if self.local.levels.of(id) >= Some(LEVEL_OF_REPORTS) {
                channels.control.notify(&Request::Report(self.local.admission.report(id)));
            }
        }
    }

    /// Performs a handshake with all known peers, before this node takes part in Raft. The node is
    /// rejected if a peer remembers votes or entries that its disk does not have.
    pub async fn handshake_with_all(&self) {
        let channels = self.others();
        let handshakes = channels.iter().map(|channels| channels.control.connection());
        // The handshake with a peer that is down happens on the next connection.
        let _ = join_all(handshakes).await;
    }

    /// Redials a member's control connection if it is down. Does not wait.
    pub(crate) fn keep_connected(&self, id: NodeId) {
        let channels = lock(&self.channels).get(&id).cloned();
        if let Some(channels) = channels {
            channels.control.keep_connected();
        }
    }

    /// Returns the peers to which this node has a control connection.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let channels = lock(&self.channels);
        channels
            .iter()
            .filter(|(_, channels)| channels.control.is_connected())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Requests a peer's identity and its list of initial members.
    pub async fn probe(&self, id: NodeId) -> io::Result<ProbeReply> {
        match self.request(id, &Request::Probe, BOOTSTRAP_DEADLINE).await? {
            Response::Probe(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }
    }

    /// Offers a peer its identity in a new cluster.
    pub async fn offer_identity(&self, id: NodeId, identity: Identity) -> io::Result<()> {
        match self.request(id, &Request::Bootstrap(identity), BOOTSTRAP_DEADLINE).await? {
            Response::Bootstrap(result) => result.map_err(io::Error::other),
            other => Err(other.unexpected()),
        }
    }

    /// Returns the ids of the other initial members.
    pub fn configured(&self) -> impl Iterator<Item = NodeId> {
        let ids = self.local.first_members.iter().map(|(id, _)| *id);
        ids.filter(|id| *id != self.local.node_id)
    }

    /// Sends a join request to a node, which forwards it to the leader.
    pub async fn join(&self, id: NodeId, join: JoinRequest) -> io::Result<JoinReply> {
        match self.request(id, &Request::Join(Box::new(join)), JOIN_DEADLINE).await? {
            Response::Join(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }
    }

    /// Sends a join request to each known peer in turn, until one returns the leader's response.
    pub async fn join_through_any(&self, join: JoinRequest) -> Option<MembershipResponse> {
        let ids: Vec<NodeId> = lock(&self.channels).keys().copied().collect();
        for id in ids.into_iter().filter(|id| *id != self.local.node_id) {
            if let Ok(Ok(reply)) = self.join(id, join.clone()).await {
                return Some(reply);
            }
        }
        None
    }

    /// Sends a bootstrap or join request on a new connection. Its hello may have no cluster id, so
    /// the connection cannot be used for anything else.
    async fn request(
        &self,
        id: NodeId,
        request: &Request,
        deadline: Duration,
    ) -> io::Result<Response> {
        let known = lock(&self.channels).get(&id).map(|channels| channels.control.address());
        let address = known.ok_or(io::ErrorKind::NotFound)?;
        self.channel(id, &address, Purpose::Bootstrap).request(request, deadline).await
    }
}
