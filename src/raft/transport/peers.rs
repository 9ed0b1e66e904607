//! The channels to all peers, and the RPCs that are not part of Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_service::diagnostics::Link;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::disconnect_policy::DisconnectPolicy;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{
    JoinRequest, MembershipResponse, NodeId, RpcRequest, RpcResponse,
};
use oarlock_storage::identity::Identity;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::Member;
use tokio::time::Instant;

use crate::transport::append_timeout::AppendTimeout;
use crate::transport::channel::PeerChannel;
use crate::transport::conflict_hint::LogEndAtElection;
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
    pub(super) log_end: LogEndAtElection,
    /// Each running snapshot transfer holds a clone, so the reference count reveals the transfers.
    pub(super) snapshot_transfers: Arc<()>,
    batch: ForwardBatch,
}

impl PeerChannels {
    fn all(&self) -> [&PeerChannel; 3] {
        [&self.append, &self.control, &self.snapshot]
    }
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
        // A removed member gets no channel again, even if the caller's list is outdated.
        let removed = self.local.removed.borrow().clone();
        for (id, member) in members {
            if id != self.local.node_id && !removed.contains(&id) {
                self.upsert(id, &member.peer_address, member.instance_id);
            }
        }
    }

    /// Sets the removed members. This node closes its channels to them and rejects their
    /// connections. It still dials them with [`Self::dial_removed_members`].
    pub fn set_removed(&self, removed: BTreeSet<NodeId>) {
        let mut channels = lock(&self.channels);
        for (id, peer) in channels.extract_if(.., |id, _| removed.contains(id)) {
            self.add_removed_member(id, &peer.control.address());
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
            .or_insert_with(|| Arc::new(self.new_channel(id, address, Purpose::Control)));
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
        let mut channels: Vec<_> = lock(&self.removed_members).values().cloned().collect();
        channels.retain(|channel| !in_use.contains(&channel.address()));

        // Only the hello matters, so an accepted connection is closed immediately.
        let handshakes = channels.into_iter().map(|channel| async move {
            if let Ok(connection) = channel.connection().await {
                connection.close();
            }
        });
        join_all(handshakes).await;
    }

    /// Sets an additional address at which to dial a member that announced a move.
    pub fn expect_at(&self, id: NodeId, address: &str) {
        if let Some(peer) = lock(&self.channels).get(&id) {
            for channel in peer.all() {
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
        let peer = channels.entry(id).or_insert_with(|| {
            Arc::new(PeerChannels {
                append: self.new_channel(id, address, Purpose::Append),
                control: Arc::new(self.new_channel(id, address, Purpose::Control)),
                snapshot: self.new_channel(id, address, Purpose::Snapshot),
                append_timeout: AppendTimeout::default(),
                log_end: LogEndAtElection::default(),
                snapshot_transfers: Arc::default(),
                batch: ForwardBatch::default(),
            })
        });

        for channel in peer.all() {
            channel.set_location(address, instance_id);
        }
        Arc::clone(peer)
    }

    fn new_channel(&self, id: NodeId, address: &str, purpose: Purpose) -> PeerChannel {
        let connector = Arc::clone(&self.connector);
        PeerChannel::new(Arc::clone(&self.local), connector, id, address.to_owned(), purpose)
    }

    /// Returns the channels to all other nodes, so that the caller can use them without the mutex.
    pub(super) fn others(&self) -> Vec<(NodeId, Arc<PeerChannels>)> {
        lock(&self.channels)
            .iter()
            .filter(|(id, _)| **id != self.local.node_id)
            .map(|(id, peer)| (*id, Arc::clone(peer)))
            .collect()
    }

    /// Forwards a request to another node, on behalf of the client with this credential, if any.
    /// Dropping the future cancels the request at that node.
    pub async fn forward(
        &self,
        to: NodeId,
        credential_id: Option<String>,
        request: RpcRequest,
    ) -> Result<RpcResponse, ForwardError> {
        self.forward_since(to, credential_id, request, None).await
    }

    /// Like [`Self::forward`], for a client that was last known to be connected at `connected_at`.
    pub async fn forward_since(
        &self,
        to: NodeId,
        credential_id: Option<String>,
        request: RpcRequest,
        connected_at: Option<Instant>,
    ) -> Result<RpcResponse, ForwardError> {
        let Some(peer) = lock(&self.channels).get(&to).cloned() else {
            return Err(ForwardError::NotSent("unknown member".to_owned()));
        };
        self.check_supported(to, &request)?;

        // Commands that never wait at the leader share one RPC. A batch returns the commands that
        // need an RPC of their own.
        let request = match request {
            RpcRequest::Propose(command) if forward_batch::is_batchable(&command) => {
                match peer.batch.forward(&peer.control, credential_id.clone(), command).await {
                    Ok(response) => return response,
                    Err(command) => RpcRequest::Propose(command),
                }
            }
            request => request,
        };
        let timed_from =
            connected_at.filter(|_| request.disconnect_policy() == DisconnectPolicy::StopInFlight);
        peer.control.call(&Request::call(credential_id, request), timed_from).await
    }

    /// Fails unless the peer's release can decode the request. The peer would otherwise close the
    /// connection, and fail all other requests on it.
    ///
    /// Each release supports the requests up to some feature level, which it announces in the
    /// handshake.
    fn check_supported(&self, peer: NodeId, request: &RpcRequest) -> Result<(), ForwardError> {
        // Every accepted peer supports the minimum level, so such a request needs no handshake first.
        let request_level = request.level();
        if request_level <= self.local.levels.min() {
            return Ok(());
        }

        let Some(peer_level) = self.local.levels.of(peer) else {
            return Err(ForwardError::NotSent("no handshake with that node yet".to_owned()));
        };
        if peer_level < request_level {
            return Err(ForwardError::Remote(ServiceError::NotUpgraded));
        }
        Ok(())
    }

    /// Sends the leader's status to every connected peer.
    pub fn broadcast_beacon(&self, beacon: &Beacon) {
        for (_, peer) in self.others() {
            peer.control.notify(&Request::Beacon(beacon.clone()));
        }
    }

    /// Reports this node's durable state to every connected peer.
    pub fn report(&self) {
        for (id, peer) in self.others() {
            peer.control.notify(&Request::Report(self.local.verifier.report(id)));
        }
    }

    /// Performs a handshake with all known peers, before this node takes part in Raft. The node is
    /// rejected if a peer remembers votes or entries that its disk does not have.
    pub async fn handshake_with_all(&self) {
        let peers = self.others();
        let handshakes = peers.iter().map(|(_, peer)| peer.control.connection());
        // The handshake with a peer that is down happens on the next connection.
        let _ = join_all(handshakes).await;
    }

    /// Redials a member's control connection if it is down. Does not wait.
    pub(crate) fn keep_connected(&self, id: NodeId) {
        let peer = lock(&self.channels).get(&id).cloned();
        if let Some(peer) = peer {
            peer.control.keep_connected();
        }
    }

    /// Returns the peers to which this node has a control connection.
    pub fn connected(&self) -> Vec<NodeId> {
        let channels = lock(&self.channels);
        channels.iter().filter(|(_, peer)| peer.control.is_connected()).map(|(id, _)| *id).collect()
    }

    /// Returns whether this node has an open connection on which it can forward to the peer.
    pub(crate) fn can_forward_to(&self, id: NodeId) -> bool {
        lock(&self.channels).get(&id).is_some_and(|peer| peer.control.can_forward())
    }

    /// Describes the control connection to a peer.
    pub(crate) fn link_to(&self, id: NodeId) -> Link {
        let round_trips = lock(&self.channels).get(&id).map(|peer| peer.control.round_trips());
        Link {
            node_id: id,
            has_contact: self.can_forward_to(id),
            round_trips: round_trips.unwrap_or_default(),
        }
    }

    /// Requests a peer's identity and its list of initial members.
    pub async fn probe(&self, id: NodeId) -> io::Result<ProbeReply> {
        match self.request(id, &Request::Probe, BOOTSTRAP_DEADLINE).await? {
            Response::Probe(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }
    }

    /// Asks a peer for the result of its own [`Self::connected`].
    pub(crate) async fn contacts_of(&self, id: NodeId) -> io::Result<Vec<NodeId>> {
        match self.request(id, &Request::Contacts, BOOTSTRAP_DEADLINE).await? {
            Response::Contacts(contacts) => Ok(contacts),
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
    pub async fn join(&self, id: NodeId, request: JoinRequest) -> io::Result<JoinReply> {
        match self.request(id, &Request::Join(Box::new(request)), JOIN_DEADLINE).await? {
            Response::Join(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }
    }

    /// Sends a join request to each known peer in turn, until one returns the leader's response.
    pub async fn join_through_any(&self, request: JoinRequest) -> Option<MembershipResponse> {
        let ids: Vec<NodeId> = lock(&self.channels).keys().copied().collect();
        for id in ids.into_iter().filter(|id| *id != self.local.node_id) {
            // The inner error means that this peer could not reach the leader.
            if let Ok(Ok(response)) = self.join(id, request.clone()).await {
                return Some(response);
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
        let Some(address) = lock(&self.channels).get(&id).map(|peer| peer.control.address()) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        self.new_channel(id, &address, Purpose::Bootstrap).request(request, deadline).await
    }
}
