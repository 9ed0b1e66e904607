//! Joins a running cluster with a join token.
//!
//! The node takes its id from the token, whatever its configuration says. A token is bound to the
//! first instance that uses it, so the node persists its identity before it sends the request, and
//! retries as the same instance after a crash. It tries the configured members in turn until the
//! cluster adds it or rejects it permanently.
//!
//! A token often stays in the node's environment. Meanwhile, the node therefore also accepts the
//! offer of a node that starts from a restore, but takes part in no other bootstrap.
//!
//! The response lists the members. From then on the node needs no token, and the leader replicates
//! to it. Once the first entry is durable, the node sets `Identity::joined`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::{
    JoinRequest, JoinToken, JoinTokenError, MembershipError, MembershipResponse, NodeId,
};
use oarlock_storage::blocking::blocking;
use oarlock_storage::disk::Files;
use oarlock_storage::identity::{Identity, save_configured_id};
use oarlock_storage::log::SyncWaitFn;
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::Member;

use crate::convert::to_raft_member;
use crate::startup::bootstrap::{self, BootstrapParams};
use crate::startup::peer_check::{self, JOIN_HINT, NodeRejectedError};
use crate::startup::replaced_members;
use crate::transport::Peers;
use crate::transport::handlers::Handlers;
use crate::transport::local_node::LocalNode;
use crate::transport::wire::JoinReply;

/// Interval between two rounds of join requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The inputs from which a starting node decides whether to restart, join or bootstrap.
pub struct StartingNode<'a> {
    /// The data directory.
    pub dir: Arc<dyn Files>,
    /// The initial members from the configuration.
    pub first_members: BTreeMap<NodeId, Member>,
    pub token: Option<JoinToken>,
    /// The configured `node_id`. A joining node stores it in addition to the id from its token.
    pub number: NodeId,
    /// Whether to bootstrap even if an older cluster may still be running.
    pub force_new_cluster: bool,
    /// Whether this node has a restored state, with which it bootstraps a cluster.
    pub is_restored: bool,
    pub leader_lease: Duration,
    /// The addresses that this node advertises, or the reason why they are unusable.
    pub address: Result<Member, String>,
    /// Returns 128 random bits.
    pub random: &'a (dyn Fn() -> u128 + Send + Sync),
}

impl StartingNode<'_> {
    /// Returns this node's identity. A node without a stored identity joins a cluster if it has a
    /// token, and otherwise takes part in a bootstrap.
    pub async fn join_or_bootstrap(
        self,
        stored_identity: Option<Identity>,
        peers: &Peers,
        handlers: &Handlers,
    ) -> io::Result<Identity> {
        if let Some(identity) = stored_identity {
            return Ok(identity);
        }

        let dir = Arc::clone(&self.dir);
        let save = move |identity: Identity| -> BoxFuture<'static, io::Result<()>> {
            let dir = Arc::clone(&dir);
            Box::pin(blocking(move || identity.save(&*dir)))
        };
        let params = BootstrapParams {
            first_members: &self.first_members,
            is_forced: self.force_new_cluster,
            is_restored: self.is_restored,
            has_join_token: self.token.is_some(),
            leader_lease: self.leader_lease,
            save: &save,
            random: self.random,
        };

        if let Some(token) = self.token {
            // The members have to reach this node, so its advertised addresses must be usable, and
            // no other node may run at the address that is listed for its configured id (`number`).
            let address = self.address.map_err(NodeRejectedError)?;
            check_address_not_taken(peers, self.number, &self.first_members).await?;

            // The token is bound to the first instance that uses it, so the instance id must be
            // durable before it is sent.
            let dir = &*self.dir;
            let configured_id = self.number;
            let identity =
                save_pending_identity(dir, &token, &address, configured_id, self.random)?;
            let joining = await_join(dir, peers, &token, &address, identity);
            return bootstrap::accept_offers_during(joining, &params, peers, handlers).await;
        }

        let node_id = peers.local.node_id;
        if !self.first_members.contains_key(&node_id) {
            return Err(rejected(format!(
                "node {node_id} is not one of the initial members in `members`; to join a running \
                 cluster, start it {JOIN_HINT}"
            )));
        }
        bootstrap::bootstrap_cluster(&params, peers, handlers).await
    }
}

/// Creates the error for a start that cannot succeed until the operator changes something.
fn rejected(reason: impl Display) -> io::Error {
    NodeRejectedError(reason.to_string()).into()
}

/// Fails if another node responds at the address that `members` lists for the configured `node_id`.
/// The other members would dial that address to reach this node.
async fn check_address_not_taken(
    peers: &Peers,
    configured_id: NodeId,
    initial_members: &BTreeMap<NodeId, Member>,
) -> io::Result<()> {
    // This node has its id from the join token. Only a configuration that was written for another
    // id can select another node's address.
    let token_id = peers.local.node_id;
    if configured_id == token_id {
        return Ok(());
    }
    let Some(listed) = initial_members.get(&configured_id) else { return Ok(()) };

    // If a node with another id rejects the probe, `probe` retries with that id, unless the id is
    // this node's or a listed one. Such a replacement counts only if it belongs to a cluster. The
    // flag waives that condition for a restore, which starts with empty nodes.
    let is_restore = false;
    // Only a reply proves that another node runs there. The probe fails if the address is
    // unreachable or this node's own.
    let Ok(reply) = replaced_members::probe(peers, configured_id, is_restore).await else {
        return Ok(());
    };
    Err(rejected(format!(
        "node_id = {configured_id} selects the address {} in `members`, but node {} is running \
         there; set node_id = {token_id}",
        listed.peer_address, reply.node_id
    )))
}

/// Sends join requests until the cluster adds this node or rejects it permanently.
async fn await_join(
    dir: &dyn Files,
    peers: &Peers,
    token: &JoinToken,
    address: &Member,
    identity: Identity,
) -> io::Result<Identity> {
    let request = JoinRequest {
        token: token.clone(),
        instance_id: identity.instance_id(),
        peer_address: address.peer_address.clone(),
        api_address: address.api_address.clone(),
    };

    let mut logged_reasons = BTreeMap::new();
    loop {
        for id in peers.configured() {
            let retry_reason = match send_join_request(peers, id, &request).await {
                Ok(Ok(MembershipResponse::Joined(members))) => {
                    let members = members
                        .into_iter()
                        .map(|member| (member.node_id, to_raft_member(member)))
                        .collect();
                    return peers.local.adopt(Identity { members, ..identity }, dir);
                }

                // Only the operator can fix a token or an address, so a retry would not help.
                Ok(Ok(MembershipResponse::Rejected(MembershipError::Token(problem)))) => {
                    return Err(rejected(explain_token_problem(problem, token)));
                }
                Ok(Ok(MembershipResponse::Rejected(MembershipError::Address(address)))) => {
                    return Err(rejected(format!(
                        "node {} cannot join: no member can reach it at {address}; set \
                         advertise_peer_address and advertise_api_address to addresses that the \
                         members can reach",
                        token.node_id
                    )));
                }

                // Everything else may be temporary, so try the next member.
                Ok(Ok(MembershipResponse::Rejected(_))) => {
                    "another membership change is in progress".to_owned()
                }
                Ok(Ok(MembershipResponse::Invited { .. } | MembershipResponse::Changed)) => {
                    "unexpected response".to_owned()
                }
                // The member responded, but did not reach the leader.
                Ok(Err(reason)) => reason,
                Err(error) => error.to_string(),
            };

            // The handshake fails permanently if the token's node was removed.
            peer_check::check_not_rejected(&peers.local)?;

            // Log a reason only when it changes.
            if logged_reasons.get(&id) != Some(&retry_reason) {
                tracing::info!(
                    asked = id,
                    why = retry_reason,
                    "join request not accepted yet; retrying"
                );
                logged_reasons.insert(id, retry_reason);
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Sends a join request to a configured member, or to the member that has replaced it.
async fn send_join_request(
    peers: &Peers,
    listed_id: NodeId,
    request: &JoinRequest,
) -> io::Result<JoinReply> {
    let response = peers.join(listed_id, request.clone()).await;
    if let Err(error) = &response
        && let Some(replacement_id) = replaced_members::find(peers, listed_id, error)
    {
        return peers.join(replacement_id, request.clone()).await;
    }
    response
}

/// Persists the identity with which the node requests to join. The instance id of an earlier
/// attempt with the same token is reused.
///
/// The instance id identifies this data directory. The cluster binds a token to the first instance
/// that uses it, so a retry with a new id would be rejected.
fn save_pending_identity(
    dir: &dyn Files,
    token: &JoinToken,
    address: &Member,
    configured_id: NodeId,
    random: &dyn Fn() -> u128,
) -> io::Result<Identity> {
    let instance_id = if let Some(earlier) = Identity::load(dir)?
        && earlier.cluster_id == token.cluster_id
        && earlier.node_id == token.node_id
    {
        earlier.instance_id()
    } else {
        random()
    };

    // The other members are known only after the join. `joined` is set once the log is in use, and
    // `invited` records that the node came with a token.
    let own_member = Member { instance_id, ..address.clone() };
    let identity = Identity {
        cluster_id: token.cluster_id,
        node_id: token.node_id,
        members: vec![(token.node_id, own_member)],
        joined: false,
        invited: true,
    };

    // The node's id comes from the token. Later starts still accept the configured one.
    save_configured_id(configured_id, dir)?;
    identity.save(dir)?;
    Ok(identity)
}

/// Persists that this node's log is in use, and returns the updated identity.
pub fn save_joined(
    identity: &Identity,
    dir: &dyn Files,
    local: &LocalNode,
) -> io::Result<Identity> {
    local.adopt(Identity { joined: true, ..identity.clone() }, dir)
}

/// Calls `save` to set `Identity::joined` once the first log entry is durable, unless it is already
/// set.
///
/// A node with that flag refuses to start with an empty log, so the flag must not reach the disk
/// before the entry does.
pub async fn save_joined_when_durable(
    local: Arc<LocalNode>,
    raft: RaftHandle,
    synced: SyncWaitFn,
    save: impl FnOnce() -> io::Result<()>,
) {
    if local.identity().is_some_and(|identity| identity.joined) {
        return;
    }

    // The wait fails only if Raft stops before it has an entry.
    let wait = raft.wait(None);
    let first_entry = wait.metrics(|metrics| metrics.last_log_index.is_some(), "first log entry");
    if first_entry.await.is_err() {
        return;
    }

    // openraft reports the entry before it is durable.
    if let Err(error) = synced().await.and_then(|_| save()) {
        tracing::error!(%error, "cannot write the identity file");
    }
}

/// Builds the message for a rejected join token, including the operator's next step.
fn explain_token_problem(problem: JoinTokenError, token: &JoinToken) -> String {
    let reason = match problem {
        JoinTokenError::OtherCluster => {
            return "the join token belongs to a different cluster than the nodes in `members`; \
                 correct `members`, or create a join token for their cluster with `oarlock members \
                 add`"
                .to_owned();
        }
        JoinTokenError::Unknown => "the join token is unknown to the cluster",
        JoinTokenError::Expired => "the join token has expired",
        JoinTokenError::Used => "the join token was already used by another host or data directory",
        JoinTokenError::Removed => {
            "the node of this join token was removed, and node IDs are never reused"
        }
    };
    format!(
        "node {} cannot join: {reason}; create a new join token with `oarlock members add`",
        token.node_id
    )
}

#[cfg(test)]
mod tests;
