//! All peers of a node, and the requests to them that do not come from Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_service::call::{Call, Join, MembersReply, NodeId, Reply};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::ForwardError;
use oarlock_storage::identity::Identity;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::Member;

use crate::transport::append_timeout::AppendTimeout;
use crate::transport::bundle::{self, Bundle};
use crate::transport::levels::{self, LEVEL_OF_REPORTS};
use crate::transport::link::Link;
use crate::transport::local::Local;
use crate::transport::stream::Connector;
use crate::transport::wire::{Beacon, JoinReply, ProbeReply, Purpose, Request, Response};

/// Longest wait for the answer to a probe or an offer of an identity. The caller then tries again.
const BIRTH_DEADLINE: Duration = Duration::from_secs(2);

/// Longest wait for the answer to a request to join, the leader's work included. The caller then
/// tries again.
const JOIN_DEADLINE: Duration = Duration::from_secs(15);

/// Maximum number of removed members that are called: those with the highest ids. All members of a list
/// have to be up and empty to form a cluster, so one of them that is called is enough.
const FORMER_MAX: usize = 32;

pub(super) struct PeerLinks {
    pub(super) append: Link,
    pub(super) control: Arc<Link>,
    pub(super) snapshot: Link,
    pub(super) append_timeout: AppendTimeout,
    bundle: Bundle,
}

/// Connections to every peer.
pub struct Peers {
    pub local: Arc<Local>,
    connector: Arc<dyn Connector>,
    links: Mutex<BTreeMap<NodeId, Arc<PeerLinks>>>,
    /// A link to each removed member whose address is known.
    former: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

impl Peers {
    /// Knows the configured first members. Others become known through the membership.
    pub fn new(local: Arc<Local>, connector: Arc<dyn Connector>) -> Arc<Self> {
        let former = Mutex::default();
        let peers = Self { local, connector, links: Mutex::default(), former };
        for (id, address) in &peers.local.first_members {
            peers.know(*id, address, 0);
        }
        Arc::new(peers)
    }

    /// Adds the members and their addresses. openraft names only the nodes to which it replicates,
    /// but a follower may have to forward calls to any member.
    pub fn set_members<'a>(&self, members: impl Iterator<Item = (NodeId, &'a Member)>) {
        let removed = self.local.removed.borrow().clone();
        let others = |id: &NodeId| *id != self.local.node_id && !removed.contains(id);
        for (id, member) in members.filter(|(id, _)| others(id)) {
            self.know(id, &member.peer_address, member.instance_id);
        }
    }

    /// Sets the nodes that were removed for good. This node drops its links to them and refuses
    /// theirs. It only goes on to say hello.
    pub fn set_removed(&self, removed: BTreeSet<NodeId>) {
        let mut links = lock(&self.links);
        for (id, gone) in links.extract_if(.., |id, _| removed.contains(id)) {
            self.know_former(id, &gone.control.address());
        }
        drop(links);
        self.local.set_removed(removed);
    }

    /// Sets the address of a removed member, unless one is known.
    pub fn know_former(&self, id: NodeId, address: &str) {
        if id == self.local.node_id {
            return;
        }
        let mut former = lock(&self.former);
        former.entry(id).or_insert_with(|| Arc::new(self.link(id, address, Purpose::Control)));
        while former.len() > FORMER_MAX {
            former.pop_first();
        }
    }

    /// Says hello to the machines of removed members, and nothing more. If one comes back with an empty
    /// directory, it learns from the hello that it must not form a cluster of its own. A member may live
    /// at the address of a removed one: `in_use` has the addresses that are not called.
    pub async fn call_former(&self, in_use: &BTreeSet<String>) {
        let links: Vec<_> = lock(&self.former).values().cloned().collect();
        let left = links.into_iter().filter(|link| !in_use.contains(&link.address()));
        let calls = left.map(|link| async move {
            if let Ok(connection) = link.connection().await {
                connection.close();
            }
        });
        join_all(calls).await;
    }

    /// Looks for a member also where it says that it is.
    pub fn expect_at(&self, id: NodeId, address: &str) {
        if let Some(known) = lock(&self.links).get(&id) {
            for link in [&known.append, &*known.control, &known.snapshot] {
                link.expect_at(address);
            }
        }
    }

    /// Returns the links to a peer, and sets its address.
    pub(super) fn know(&self, id: NodeId, address: &str, instance_id: u128) -> Arc<PeerLinks> {
        let mut links = lock(&self.links);
        let known = links.entry(id).or_insert_with(|| {
            let link = |purpose| self.link(id, address, purpose);
            Arc::new(PeerLinks {
                append: link(Purpose::Append),
                control: Arc::new(link(Purpose::Control)),
                snapshot: link(Purpose::Snapshot),
                append_timeout: AppendTimeout::default(),
                bundle: Bundle::default(),
            })
        });
        for link in [&known.append, &*known.control, &known.snapshot] {
            link.set_place(address, instance_id);
        }
        Arc::clone(known)
    }

    fn link(&self, id: NodeId, address: &str, purpose: Purpose) -> Link {
        let connector = Arc::clone(&self.connector);
        Link::new(Arc::clone(&self.local), connector, id, address.to_owned(), purpose)
    }

    fn others(&self) -> Vec<Arc<PeerLinks>> {
        let links = lock(&self.links);
        let others = links.iter().filter(|(id, _)| **id != self.local.node_id);
        others.map(|(_, links)| Arc::clone(links)).collect()
    }

    /// Asks another node to answer a call as leader, on behalf of the caller who showed the
    /// credential `by`, if any. Dropping the future cancels the call there.
    pub async fn forward(
        &self,
        to: NodeId,
        by: Option<String>,
        call: Call,
    ) -> Result<Reply, ForwardError> {
        let not_sent = |why: &str| ForwardError::NotSent(why.to_owned());
        let links = lock(&self.links)
            .get(&to)
            .cloned()
            .ok_or_else(|| not_sent("no such member is known"))?;
        let level = call.level();
        if level > levels::FIRST {
            let known = self.local.levels.of(to).ok_or_else(|| not_sent("it was not heard yet"))?;
            if known < level {
                if call.level_of_feature().is_some() {
                    return Err(ForwardError::Remote(ServiceError::NotUpgraded));
                }
                return Err(ForwardError::Remote(ServiceError::Overloaded(format!(
                    "node {to} runs an older build, which does not know this call: upgrade every node"
                ))));
            }
        }
        let many = Call::ProposeAll(Vec::new());
        let knows_many = self.local.levels.of(to) >= Some(many.level());
        let call = match call {
            Call::Propose(command) if knows_many && bundle::takes(&command) => {
                match links.bundle.forward(&links.control, by.clone(), command).await {
                    Ok(answer) => return answer,
                    Err(command) => Call::Propose(command),
                }
            }
            call => call,
        };
        links.control.call(&Request::call(by, call)).await
    }

    /// Sends the state of the leader to every connected peer.
    pub fn broadcast_beacon(&self, beacon: &Beacon) {
        for links in self.others() {
            links.control.notify(&Request::Beacon(beacon.clone()));
        }
    }

    /// Tells every connected peer what is on the disk of this node, if it knows such reports.
    pub fn report(&self) {
        let links: Vec<_> =
            lock(&self.links).iter().map(|(id, it)| (*id, Arc::clone(it))).collect();
        for (id, links) in links.into_iter().filter(|(id, _)| *id != self.local.node_id) {
            if self.local.levels.of(id) >= Some(LEVEL_OF_REPORTS) {
                links.control.notify(&Request::Report(self.local.admission.report(id)));
            }
        }
    }

    /// Says hello to all known peers, before this node takes part in anything. A peer that knows
    /// more than this node's disk refuses it.
    pub async fn greet(&self) {
        let links = self.others();
        let greetings = links.iter().map(|links| links.control.connection());
        // A peer that is down gets a hello with the next request to it.
        let _ = join_all(greetings).await;
    }

    /// Redials a member's control connection if it is down. Does not wait.
    pub(crate) fn keep_connected(&self, id: NodeId) {
        let links = lock(&self.links).get(&id).cloned();
        if let Some(links) = links {
            links.control.keep_connected();
        }
    }

    /// Returns the peers to which this node has a control connection.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let links = lock(&self.links);
        links.iter().filter(|(_, links)| links.control.is_connected()).map(|(id, _)| *id).collect()
    }

    /// Asks a peer for its identity.
    pub async fn probe(&self, id: NodeId) -> io::Result<ProbeReply> {
        match self.ask(id, &Request::Probe, BIRTH_DEADLINE).await? {
            Response::Probe(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }
    }

    /// Offers a peer its identity in a new cluster.
    pub async fn offer_birth(&self, id: NodeId, identity: Identity) -> io::Result<()> {
        match self.ask(id, &Request::Birth(identity), BIRTH_DEADLINE).await? {
            Response::Birth(result) => result.map_err(io::Error::other),
            other => Err(other.unexpected()),
        }
    }

    /// Returns the ids of the configured first members without this node.
    pub fn configured(&self) -> impl Iterator<Item = NodeId> {
        let ids = self.local.first_members.iter().map(|(id, _)| *id);
        ids.filter(|id| *id != self.local.node_id)
    }

    /// Asks a node to add this one. That node asks its leader, so it may take as long as
    /// any call.
    pub async fn join(&self, id: NodeId, join: Join) -> io::Result<JoinReply> {
        match self.ask(id, &Request::Join(Box::new(join)), JOIN_DEADLINE).await? {
            Response::Join(reply) => Ok(reply),
            other => Err(other.unexpected()),
        }
    }

    /// Has any other member ask the leader. Returns the leader's answer, if there is one.
    pub async fn join_through_any(&self, join: Join) -> Option<MembersReply> {
        let ids: Vec<NodeId> = lock(&self.links).keys().copied().collect();
        for id in ids.into_iter().filter(|id| *id != self.local.node_id) {
            if let Ok(Ok(reply)) = self.join(id, join.clone()).await {
                return Some(reply);
            }
        }
        None
    }

    /// Uses a connection of its own: a hello before birth names no cluster, and its connection
    /// serves only `Birth` requests.
    async fn ask(&self, id: NodeId, request: &Request, deadline: Duration) -> io::Result<Response> {
        let known = lock(&self.links).get(&id).map(|links| links.control.address());
        let address = known.ok_or(io::ErrorKind::NotFound)?;
        self.link(id, &address, Purpose::Birth).ask(request, deadline).await
    }
}
