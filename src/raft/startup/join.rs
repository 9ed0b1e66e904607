//! How a machine with an invitation joins a running cluster.
//!
//! The node has the id of its join token, whatever its configuration says. It saves its identity
//! before it asks, so that it asks as the same instance after a crash: an invitation is bound to the
//! first instance that uses it. It asks the configured nodes in turn until the cluster has added it
//! or refused it for good. The answer lists the members. From then on the node needs no invitation,
//! and the leader sends it log and state. Once its log is in use, the node saves that, too.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use oarlock_service::call::{Join, JoinToken, MembersRefusal, MembersReply, NodeId, TokenProblem};
use oarlock_service::replicator::BoxFuture;
use oarlock_storage::blocking::blocking;
use oarlock_storage::identity::{Identity, save_number};
use oarlock_storage::log::SyncWaitFn;
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::Member;

use crate::applied::member_of;
use crate::birth::{self, Expecting, random_u128};
use crate::presence::{self, ClusterRefusal, WITH_TOKEN};
use crate::successors;
use crate::transport::Peers;
use crate::transport::inbound::Handlers;
use crate::transport::local::Local;

/// Pause between two rounds of asking.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// A starting node, which may have no identity yet.
pub struct Newcomer<'a> {
    pub dir: &'a Path,
    /// The members that form a new cluster.
    pub first_members: BTreeMap<NodeId, Member>,
    pub token: Option<JoinToken>,
    /// The configured `node_id`, which a node that joins keeps besides its id.
    pub number: NodeId,
    /// Whether a person asked for a new cluster, though an older one may still run.
    pub is_new_asked_for: bool,
    pub leader_lease: Duration,
    /// Addresses at which peers reach this node, or why they cannot.
    pub address: Result<Member, String>,
}

impl Newcomer<'_> {
    /// Returns the identity of this node: the known one, the invited one, or one from forming a new
    /// cluster.
    pub async fn join_or_form(
        self,
        known: Option<Identity>,
        peers: &Peers,
        handlers: &Handlers,
    ) -> io::Result<Identity> {
        let node_id = peers.local.node_id;
        match (known, self.token) {
            (Some(identity), _) => Ok(identity),
            (None, Some(token)) => {
                let address = self.address.map_err(ClusterRefusal)?;
                refuse_if_taken(peers, self.number, &self.first_members).await?;
                let identity = begin(self.dir, &token, &address, self.number)?;
                await_invitation(self.dir, peers, &token, &address, identity).await
            }
            (None, None) if !self.first_members.contains_key(&node_id) => Err(refused(format!(
                "node {node_id} is not among the `members` that form the cluster: to join one that \
                     runs, start it {WITH_TOKEN}"
            ))),
            (None, None) => {
                let dir = self.dir.to_owned();
                let save = move |identity: Identity| -> BoxFuture<io::Result<()>> {
                    let dir = dir.clone();
                    Box::pin(blocking(move || identity.save(&dir)))
                };
                let expecting = Expecting {
                    first_members: &self.first_members,
                    is_asked_for: self.is_new_asked_for,
                    leader_lease: self.leader_lease,
                    save: &save,
                    random: &random_u128,
                };
                birth::await_birth(&expecting, peers, handlers).await
            }
        }
    }
}

/// The error of a start that cannot succeed before an operator changes something.
fn refused(why: impl Display) -> io::Error {
    ClusterRefusal(why.to_string()).into()
}

/// Fails if another node answers where `members` has the machine with this number: the others
/// would look for this node there.
async fn refuse_if_taken(
    peers: &Peers,
    number: NodeId,
    first_members: &BTreeMap<NodeId, Member>,
) -> io::Result<()> {
    let own = peers.local.node_id;
    if number == own {
        return Ok(());
    }
    let Some(listed) = first_members.get(&number) else { return Ok(()) };
    // This node itself refuses the probe, because its id is another one.
    match successors::probe(peers, number).await {
        Ok(there) => Err(refused(format!(
            "node_id = {number} says that this machine is at {}, and node {} answers there: set \
             node_id = {own}",
            listed.peer_address, there.node_id
        ))),
        Err(_) => Ok(()),
    }
}

/// Waits until the cluster has added this node, which its peers reach at `address`.
async fn await_invitation(
    dir: &Path,
    peers: &Peers,
    token: &JoinToken,
    address: &Member,
    identity: Identity,
) -> io::Result<Identity> {
    let join = Join {
        token: token.clone(),
        instance_id: identity.instance_id(),
        peer_address: address.peer_address.clone(),
        api_address: address.api_address.clone(),
    };
    let mut said = BTreeMap::new();
    loop {
        for id in peers.configured() {
            let mut answer = peers.join(id, join.clone()).await;
            if let Err(error) = &answer
                && let Some(other) = successors::find(peers, id, error)
            {
                answer = peers.join(other, join.clone()).await;
            }
            let why = match answer {
                Ok(Ok(MembersReply::Joined(members))) => {
                    let members =
                        members.into_iter().map(|it| (it.node_id, member_of(it))).collect();
                    return peers.local.adopt(Identity { members, ..identity }, dir);
                }
                Ok(Ok(MembersReply::Refused(MembersRefusal::Token(problem)))) => {
                    return Err(refused(sentence(problem, token)));
                }
                Ok(Ok(MembersReply::Refused(MembersRefusal::Address(address)))) => {
                    return Err(refused(format!(
                        "node {} is not let in: no member can reach it at {address}; say in \
                         advertise_peer_address and advertise_api_address where the others do",
                        token.node_id
                    )));
                }
                Ok(Ok(MembersReply::Refused(_))) => "the members change just now".to_owned(),
                Ok(Ok(MembersReply::Invited { .. } | MembersReply::Changed)) => {
                    "it gave another answer".to_owned()
                }
                Ok(Err(why)) => why,
                Err(error) => error.to_string(),
            };
            presence::refused(&peers.local)?;
            // Log a reason only when it changes.
            if said.get(&id) != Some(&why) {
                tracing::info!(asked = id, why, "not let in yet; asking again");
                said.insert(id, why);
            }
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

/// Saves the identity with which the node asks. It is the same instance as in an earlier attempt
/// with this token.
fn begin(dir: &Path, token: &JoinToken, address: &Member, number: NodeId) -> io::Result<Identity> {
    let begun = Identity::load(dir)?;
    let same = |it: &Identity| it.cluster_id == token.cluster_id && it.node_id == token.node_id;
    let instance_id = begun.filter(same).map_or_else(random_u128, |it| it.instance_id());
    let own = Member { instance_id, ..address.clone() };
    let identity = Identity {
        cluster_id: token.cluster_id,
        node_id: token.node_id,
        members: vec![(token.node_id, own)],
        joined: false,
        invited: true,
    };
    save_number(number, dir)?;
    identity.save(dir)?;
    Ok(identity)
}

/// Saves that this node's log is in use.
pub fn save_joined(identity: &Identity, dir: &Path, local: &Local) -> io::Result<Identity> {
    local.adopt(Identity { joined: true, ..identity.clone() }, dir)
}

/// Has `save` note that the log is in use, unless that is known. A node with that note refuses to
/// start without a log, so an entry has to be on the disk before. Peers check log and vote at the
/// next start.
pub async fn remember_joining(
    local: Arc<Local>,
    raft: RaftHandle,
    synced: SyncWaitFn,
    save: impl FnOnce() -> io::Result<()>,
) {
    if local.identity().is_some_and(|identity| identity.joined) {
        return;
    }
    // openraft says so, and answers `initialize`, before the entry is on the disk.
    let used = raft.wait(None).metrics(|m| m.last_log_index.is_some(), "the log is used").await;
    if used.is_ok()
        && let Err(error) = synced().await.and_then(|_| save())
    {
        tracing::error!(%error, "writing the identity failed");
    }
}

/// Says why the cluster refused the token, and what to do.
fn sentence(problem: TokenProblem, token: &JoinToken) -> String {
    let why = match problem {
        TokenProblem::OtherCluster => {
            return "the join token is of another cluster than the nodes in `members`: correct the \
                    list, or get a token from that cluster with `oarlock members add`"
                .to_owned();
        }
        TokenProblem::Unknown => "the cluster knows no such join token",
        TokenProblem::Expired => "the join token has expired",
        TokenProblem::Used => "the join token was used by another machine or another directory",
        TokenProblem::Removed => "the node of this join token was removed, and an id is used once",
    };
    format!("node {} is not let in: {why}; get a new one with `oarlock members add`", token.node_id)
}

#[cfg(test)]
mod tests;
