//! What a node says about itself to its peers, and which of them it accepts.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use oarlock_service::call::NodeId;
use oarlock_storage::identity::Identity;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::Member;
use tokio::sync::watch;

use crate::transport::admission::Admission;
use crate::transport::claims::{Claim, Claims};
use crate::transport::contact::Contacts;
use crate::transport::heartbeat::SyncProgress;
use crate::transport::levels::Levels;
use crate::transport::rejection::{REMOVED, REPLACED, Rejection};
use crate::transport::wire::{Hello, PROTOCOL, ProbeReply, Purpose, Welcome};

/// Ends the reason of a refusal that passes: one of the two nodes is about to join.
pub(super) const NOT_YET: &str = "is not part of a cluster yet";

/// Ends the reason of a refusal that passes: the node does not know the state of the cluster yet.
pub(super) const STARTING: &str = "this node is starting";

/// Introduces the reason that a peer gave for rejecting a connection.
pub(crate) const REJECTED_BY_PEER: &str = "it refused this node";

/// Whether a peer was refused for a moment only, as happens at each start.
pub(super) fn passes(why: &str) -> bool {
    why.ends_with(NOT_YET) || why.ends_with(STARTING)
}

/// What this node says about itself, and which nodes may connect to it.
#[derive(Default)]
pub struct Local {
    pub node_id: NodeId,
    /// The configured first members, each with its peer address.
    pub first_members: Vec<(NodeId, String)>,
    identity: Mutex<Option<Identity>>,
    pub admission: Admission,
    pub rejection: Rejection,
    pub levels: Levels,
    /// Other clusters that call this node.
    pub claims: Claims,
    pub(super) contacts: Contacts,
    pub(super) sync_progress: SyncProgress,
    /// Set while an election is waiting for slow disks. The node then grants no pre-vote.
    pub(crate) are_elections_paused: AtomicBool,
    /// Ids of the clusters that a restore has replaced with this one.
    replaced_clusters: Mutex<BTreeSet<u128>>,
    /// The last two leaders that offered their role to another node, and their terms.
    offers: Mutex<[Option<(NodeId, u64)>; 2]>,
    /// Members that were removed for good.
    pub(super) removed: watch::Sender<BTreeSet<NodeId>>,
}

impl Local {
    /// Describes a node, which may have no identity yet.
    pub fn new(
        node_id: NodeId,
        first_members: Vec<(NodeId, String)>,
        identity: Option<Identity>,
    ) -> Arc<Self> {
        let identity = Mutex::new(identity);
        Arc::new(Self { node_id, first_members, identity, ..Self::default() })
    }

    /// Returns the identity of this node, once it has one.
    pub fn identity(&self) -> Option<Identity> {
        lock(&self.identity).clone()
    }

    /// Whether an offered identity is the one that this node has; `None` if it has none.
    pub fn confirm(&self, offer: &Identity) -> Option<Result<(), String>> {
        let known = self.identity()?;
        let is_same = known.cluster_id == offer.cluster_id && known.members == offer.members;
        Some(if is_same { Ok(()) } else { Err("it was born into another cluster".to_owned()) })
    }

    pub fn set_identity(&self, identity: Identity) {
        *lock(&self.identity) = Some(identity);
    }

    /// Saves the identity of this node, and shows it to peers from then on. Blocks for the disk.
    pub fn adopt(&self, identity: Identity, dir: &Path) -> io::Result<Identity> {
        identity.save(dir)?;
        self.set_identity(identity.clone());
        Ok(identity)
    }

    pub(super) fn hello(&self, to: NodeId, purpose: Purpose) -> Hello {
        let Welcome { cluster_id, node_id: from, instance_id, mark, level } = self.welcome();
        // Before the node is part of the cluster it has nothing to show, and its id may still be
        // another's. A member shows its mark also where it asks to move: a copy of it must not.
        let is_member = self.identity().is_some_and(|identity| identity.joined);
        let mark = if purpose != Purpose::Birth || is_member { mark } else { None };
        Hello { protocol: PROTOCOL, purpose, cluster_id, from, instance_id, to, mark, level }
    }

    pub(super) fn welcome(&self) -> Welcome {
        let identity = lock(&self.identity);
        Welcome {
            cluster_id: identity.as_ref().map(|identity| identity.cluster_id),
            node_id: self.node_id,
            instance_id: identity.as_ref().map_or(0, Identity::instance_id),
            mark: self.admission.hello_state(),
            level: self.levels.own(),
        }
    }

    /// Answers a probe. A node without an identity that is called by a running cluster passes that
    /// on, as an identity without members.
    pub(super) fn probe(&self) -> ProbeReply {
        let hearsay = || {
            let Claim { cluster_id, by: node_id } = self.claims.first()?;
            Some(Identity { cluster_id, node_id, joined: true, ..Identity::default() })
        };
        ProbeReply {
            node_id: self.node_id,
            first_members: self.first_members.clone(),
            identity: self.identity().or_else(hearsay),
        }
    }

    /// Checks a hello. The error says why the connection is refused. `member` is the sender as the
    /// membership knows it.
    pub(super) fn admit(&self, hello: &Hello, member: Option<&Member>) -> Result<(), String> {
        if hello.protocol != PROTOCOL {
            return Err(format!("it speaks protocol {}, this node {PROTOCOL}", hello.protocol));
        }
        if let Some(id) = hello.cluster_id.filter(|id| lock(&self.replaced_clusters).contains(id)) {
            return Err(format!("{REPLACED} {id:032x}"));
        }
        if hello.to != self.node_id {
            return Err(format!("it looks for node {}, this is node {}", hello.to, self.node_id));
        }
        if hello.from == self.node_id {
            return Err(format!("it calls itself node {}, as this node does", hello.from));
        }
        let own = self.identity().map(|identity| identity.cluster_id);
        if let Some(claim) = Claim::of(hello).filter(|claim| Some(claim.cluster_id) != own) {
            self.claims.note(claim);
        }
        let expected = member.map_or(0, |member| member.instance_id);
        let Hello { cluster_id, from: node_id, instance_id, mark, level, .. } = *hello;
        let peer = Welcome { cluster_id, node_id, instance_id, mark, level };
        self.same_cluster(&peer, expected, hello.purpose)?;
        // Only after that check: a node of another cluster would believe that it was removed from
        // its own.
        self.still_member(node_id)?;
        self.knows_log(&peer, hello.purpose)
    }

    /// Checks the answer to a hello. The error says why this is not the expected node.
    pub(super) fn check(
        &self,
        welcome: &Welcome,
        to: NodeId,
        expected: u128,
        purpose: Purpose,
    ) -> Result<(), String> {
        if welcome.node_id != to {
            return Err(format!("node {} answers there instead of node {to}", welcome.node_id));
        }
        self.same_cluster(welcome, expected, purpose)?;
        self.knows_log(welcome, purpose)
    }

    /// Fails if the peer cannot apply the log. Notes its level, but not before birth: then a node may claim any id.
    fn knows_log(&self, peer: &Welcome, purpose: Purpose) -> Result<(), String> {
        self.levels.check(peer.node_id, peer.level)?;
        if purpose != Purpose::Birth {
            self.levels.announced(peer.node_id, peer.level);
        }
        Ok(())
    }

    /// Rejects this node permanently. Blocks until the reason is on the disk.
    pub(crate) fn reject(&self, reason: &str) {
        let has_data = self.identity().is_some_and(|identity| !identity.is_pending());
        self.rejection.set(reason, has_data);
    }

    pub(crate) fn set_replaced_clusters(&self, ids: BTreeSet<u128>) {
        *lock(&self.replaced_clusters) = ids;
    }

    pub(super) fn set_removed(&self, removed: BTreeSet<NodeId>) {
        self.levels.forget(&removed);
        self.contacts.forget(&removed);
        for id in &removed {
            self.admission.processes.clear_incumbent(*id);
        }
        self.removed.send_replace(removed);
    }

    /// Notes that a control connection to the peer ended or could not be made.
    pub(super) fn missed(&self, peer: NodeId, address: &str, why: &str) {
        // Attempts that were under way at the removal of a member fail after it. A node that is refused itself
        // stops, and says why.
        if !self.is_removed(peer) && self.rejection.reason().is_none() {
            self.contacts.missed(peer, address, why);
        }
    }

    /// Notes that a leader offers its role to another node. Every voter hears it.
    pub fn offers(&self, leader: NodeId, term: u64) {
        let mut offers = lock(&self.offers);
        if offers[1] != Some((leader, term)) {
            *offers = [offers[1], Some((leader, term))];
        }
    }

    /// The last two leaders that offered their role, and their terms.
    pub fn last_offers(&self) -> [Option<(NodeId, u64)>; 2] {
        *lock(&self.offers)
    }

    pub(super) fn is_removed(&self, node_id: NodeId) -> bool {
        self.removed.borrow().contains(&node_id)
    }

    /// Fails if that node was removed from the cluster.
    fn still_member(&self, node_id: NodeId) -> Result<(), String> {
        if !self.is_removed(node_id) {
            return Ok(());
        }
        Err(format!("{REMOVED}: node {node_id} is no member any more, and an id is used once"))
    }

    /// Waits until that node is removed, and returns the reason for its refusal.
    pub(super) async fn removed(&self, node_id: NodeId) -> String {
        let mut removed = self.removed.subscribe();
        loop {
            if let Err(why) = self.still_member(node_id) {
                return why;
            }
            // Never fails: `self` owns the sender.
            let _ = removed.changed().await;
        }
    }

    /// Fails unless the peer is the expected instance of a node in this cluster.
    fn same_cluster(&self, peer: &Welcome, expected: u128, purpose: Purpose) -> Result<(), String> {
        let Welcome { cluster_id, node_id, instance_id, .. } = *peer;
        let identity = lock(&self.identity);
        let (identity, cluster_id) = match (&*identity, cluster_id) {
            (Some(identity), Some(cluster_id)) => (identity, cluster_id),
            // Before birth there is nothing to compare, and the connection serves only `Birth`
            // requests.
            (None, _) | (_, None) if purpose == Purpose::Birth => return Ok(()),
            (None, _) => return Err(format!("this node {NOT_YET}")),
            (_, None) => return Err(format!("node {node_id} {NOT_YET}")),
        };
        if cluster_id != identity.cluster_id {
            return Err(format!("node {node_id} belongs to another cluster"));
        }
        let first = identity.members.iter().find(|(id, _)| *id == node_id);
        let expected = first.map_or(expected, |(_, member)| member.instance_id);
        // A node that joined later may not know the instance it was given.
        let unknown = first.is_none() && (expected == 0 || instance_id == 0);
        if unknown || expected == instance_id {
            return Ok(());
        }
        Err(format!("node {node_id} was formed with another disk; it must join under a new id"))
    }
}
