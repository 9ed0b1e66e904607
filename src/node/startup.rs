//! How a node becomes part of a cluster, and which id and addresses it has there.
//!
//! The configured `node_id` is the number of a machine. At the birth of a cluster it becomes the id
//! of the node. A machine that joins a running cluster has the id of its join token instead, because
//! ids are never used twice and a machine may have a fixed number, as in Kubernetes.

use std::io;
use std::time::Duration;

use oarlock_raft::join::Newcomer;
use oarlock_raft::transport::Peers;
use oarlock_raft::transport::inbound::Handlers;
use oarlock_service::call::{JoinToken, NodeId};
use oarlock_storage::identity::Identity;
use oarlock_storage::types::Member;

use crate::config::{self, Config};
use crate::error::NodeError;
use crate::store::{self, Store, first_members};
use crate::systemd;

/// How a node without data becomes part of a cluster. By itself it forms a new one with the other
/// first members, unless an older cluster calls them.
#[derive(Debug, Default)]
pub struct FirstStart {
    /// Lets the node join a running cluster.
    pub join_token: Option<String>,
    /// Forms a new cluster even so.
    pub new_cluster: bool,
}

impl FirstStart {
    /// The id of this node, and the join token if it needs one.
    pub(super) fn who(
        &self,
        config: &Config,
        identity: Option<&Identity>,
    ) -> Result<(NodeId, Option<JoinToken>), NodeError> {
        if let Some(identity) = identity {
            return Ok((identity.node_id, None));
        }
        let parsed = self.join_token.as_deref().map(str::parse::<JoinToken>).transpose();
        let token = parsed.map_err(|why| NodeError::Refused(why.to_owned()))?;
        Ok((token.as_ref().map_or(config.node_id, |token| token.node_id), token))
    }

    /// Returns the identity of this node once it has one.
    pub(super) async fn arrive(
        self,
        config: &Config,
        token: Option<JoinToken>,
        store: &Store,
        peers: &Peers,
        handlers: &Handlers,
    ) -> io::Result<Identity> {
        if self.new_cluster && store.identity.is_some() {
            tracing::warn!(
                "--new-cluster does nothing, because this node is part of a cluster. Leave it out: \
                 after a loss of all disks it would hide that a cluster is gone"
            );
        }
        if store.identity.is_none() {
            systemd::report_first_start();
        }
        let newcomer = Newcomer {
            first_members: first_members(config),
            token,
            number: config.node_id,
            is_new_asked_for: self.new_cluster || store.is_restored,
            leader_lease: Duration::from_millis(config.election_timeout_max_ms),
            address: own_addresses(config, peers.local.node_id)
                .map_or_else(|| advertised(config), Ok),
            dir: &config.data_dir,
        };
        let identity = newcomer.join_or_form(store.identity.clone(), peers, handlers).await?;
        let cluster = format!("{:032x}", identity.cluster_id);
        tracing::info!(cluster, "this node is part of a cluster");
        Ok(identity)
    }
}

/// The id of the node with this configuration. Fails if its data directory is that of another
/// machine.
pub fn node_id(config: &Config, first_start: &FirstStart) -> Result<NodeId, NodeError> {
    Ok(first_start.who(config, store::identity(config)?.as_ref())?.0)
}

/// The addresses of this node as its configuration gives them to the others, if it does. The list
/// `members` may have them under its number.
pub(super) fn own_addresses(config: &Config, node_id: NodeId) -> Option<Member> {
    let mut members = first_members(config);
    let listed = members.remove(&node_id).or_else(|| members.remove(&config.node_id));
    listed.or_else(|| advertised(config).ok())
}

/// Says so if others are told another port than this node listens on. Behind a proxy or in a container that
/// is meant, elsewhere `api_address` or `peer_address` was forgotten.
pub(super) fn warn_of_other_ports(config: &Config, advertised: Option<&Member>) {
    let Some(advertised) = advertised else { return };
    let port = |address: &str| address.rsplit(':').next().map(str::to_owned);
    for (setting, listens, advertised) in [
        ("api_address", &config.api_address, &advertised.api_address),
        ("peer_address", &config.peer_address, &advertised.peer_address),
    ] {
        if port(listens) != port(advertised) {
            tracing::warn!(
                %listens, "told" = %advertised,
                "others are told another port than this node listens on: forward it, or set {setting}"
            );
        }
    }
}

/// The addresses of a node that joins.
fn advertised(config: &Config) -> Result<Member, String> {
    let (peer_address, api_address) = config.advertised();
    for (setting, address) in
        [("advertise_peer_address", &peer_address), ("advertise_api_address", &api_address)]
    {
        if config::is_anywhere(address) {
            return Err(format!(
                "other machines cannot reach {address}: set {setting} to the address of this node"
            ));
        }
    }
    Ok(Member { peer_address, api_address, instance_id: 0 })
}
