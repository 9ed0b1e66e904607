//! Determines a node's id and addresses, and makes it a member of a cluster.
//!
//! The configured `node_id` identifies a host. At bootstrap it becomes the Raft node id. A host
//! that joins a running cluster takes the id from its join token instead, because node ids are
//! never reused, while a host's number may be fixed, as in a Kubernetes `StatefulSet`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use oarlock_raft::startup::join::StartingNode;
use oarlock_raft::transport::Peers;
use oarlock_raft::transport::handlers::Handlers;
use oarlock_service::rpc::messages::{JoinToken, NodeId};
use oarlock_storage::disk::ReadOnly;
use oarlock_storage::identity::Identity;
use oarlock_storage::restore;
use oarlock_storage::types::Member;

use crate::config::{self, Config};
use crate::error::NodeError;
use crate::host::Host;
use crate::store::{self, Store, initial_members};
use crate::systemd;

/// Options for the first start of a node without data. By default the node bootstraps a new cluster
/// with the other initial members, unless an existing cluster contacts them.
#[derive(Debug, Default)]
pub struct FirstStart {
    /// Joins a running cluster with this token instead of bootstrapping.
    pub join_token: Option<String>,
    /// Bootstraps even if an existing cluster contacts the initial members.
    pub new_cluster: bool,
}

impl FirstStart {
    /// Returns the node id, and the parsed join token if the node has no identity yet.
    ///
    /// A restore takes precedence over a token, which may be left over from the node's first join.
    pub(super) fn resolve_id(
        &self,
        config: &Config,
        identity: Option<&Identity>,
        is_restored: bool,
    ) -> Result<(NodeId, Option<JoinToken>), NodeError> {
        if let Some(identity) = identity {
            return Ok((identity.node_id, None));
        }

        let join_token = self.join_token.as_ref().filter(|_| !is_restored);
        let Some(text) = join_token else { return Ok((config.node_id, None)) };
        match text.parse::<JoinToken>() {
            Ok(token) => Ok((token.node_id, Some(token))),
            Err(reason) => Err(NodeError::Refused(reason.to_owned())),
        }
    }

    /// Returns what a node without an identity waits for. Any client may see it, so the IDs and
    /// addresses of the other nodes are left to the log.
    pub(super) fn wait_reason(&self, host: &dyn Host) -> &'static str {
        let has_joined = false;
        // The start of the node reports an error.
        if host.has_restored_state(has_joined).unwrap_or(false) {
            "this node is waiting to restore the cluster: all initial members must be running and \
             reachable; see the node's log"
        } else if self.join_token.is_some() {
            "this node is waiting to join the cluster: it must reach a member, and that member a \
             leader; see the node's log"
        } else {
            "this node is waiting to bootstrap the cluster: all initial members must be running and \
             reachable; see the node's log"
        }
    }

    /// Returns this node's identity, after joining or bootstrapping a cluster if necessary.
    pub(super) async fn join_or_bootstrap(
        self,
        config: &Config,
        token: Option<JoinToken>,
        host: &dyn Host,
        store: &Store,
        peers: &Peers,
        handlers: &Handlers,
    ) -> io::Result<Identity> {
        if self.new_cluster && store.identity.is_some() {
            tracing::warn!(
                "--new-cluster has no effect, because this node is already a member of a cluster. \
                 Remove the flag: after a loss of all disks, it would silently bootstrap an empty \
                 cluster"
            );
        }
        if store.identity.is_none() {
            systemd::report_first_start();
        }

        // If `own_addresses` finds none, `advertised` supplies the reason. That matters only for a
        // join, so the error is passed on.
        let address = match own_addresses(config, peers.local.node_id) {
            Some(addresses) => Ok(addresses),
            None => advertised(config),
        };
        // With `--new-cluster` or a restored state, the operator has chosen to bootstrap, even if
        // an older cluster may still be running.
        let starting_node = StartingNode {
            first_members: initial_members(config),
            token,
            // A joining node gets its id from the token. It stores the configured one too, so that
            // later starts accept the unchanged configuration.
            number: config.node_id,
            force_new_cluster: self.new_cluster || store.is_restored,
            is_restored: store.is_restored,
            // Raft uses this timeout as its leader lease. Unless forced, a bootstrap waits more
            // than twice as long, so that an existing cluster can elect a leader and connect.
            leader_lease: Duration::from_millis(config.election_timeout_max_ms),
            address,
            dir: Arc::clone(&store.root),
            random: &|| host.random_u128(),
        };
        let identity =
            starting_node.join_or_bootstrap(store.identity.clone(), peers, handlers).await?;

        let cluster = format!("{:032x}", identity.cluster_id);
        tracing::info!(cluster, "this node is a member of a cluster");
        Ok(identity)
    }
}

/// Returns the id that a node with this configuration has. Fails if the data directory belongs to
/// another host.
pub fn node_id(config: &Config, first_start: &FirstStart) -> Result<NodeId, NodeError> {
    let identity = store::identity(config, &ReadOnly(config.data_dir.clone()))?;
    // The start of the node reports an error.
    let is_restored = restore::is_prepared(&config.data_dir).unwrap_or(false);
    Ok(first_start.resolve_id(config, identity.as_ref(), is_restored)?.0)
}

/// Returns whether the data directory has neither the identity of a member nor a restored state.
pub fn is_first_start(config: &Config) -> Result<bool, NodeError> {
    let identity = store::identity(config, &ReadOnly(config.data_dir.clone()))?;
    Ok(identity.is_none() && !restore::is_prepared(&config.data_dir).unwrap_or(false))
}

/// Returns the addresses at which others reach this node, if the configuration has usable ones.
/// `members` may list them under the node id or under the configured `node_id`.
pub(super) fn own_addresses(config: &Config, node_id: NodeId) -> Option<Member> {
    let mut members = initial_members(config);
    let listed = members.remove(&node_id).or_else(|| members.remove(&config.node_id));
    listed.or_else(|| advertised(config).ok())
}

/// Warns if an advertised port differs from the listening port. That is intended behind a proxy or
/// in a container, but otherwise means that `api_address` or `peer_address` was not set.
pub(super) fn warn_of_other_ports(config: &Config, advertised: Option<&Member>) {
    let Some(advertised) = advertised else { return };
    for (setting, listen_address, advertised_address) in [
        ("api_address", &config.api_address, &advertised.api_address),
        ("peer_address", &config.peer_address, &advertised.peer_address),
    ] {
        let listen_port = listen_address.rsplit(':').next();
        let advertised_port = advertised_address.rsplit(':').next();
        if listen_port != advertised_port {
            tracing::warn!(
                listens = %listen_address, "told" = %advertised_address,
                "the advertised port differs from the listening port; forward the advertised port, \
                 or set {setting}"
            );
        }
    }
}

/// Returns the advertised addresses, or an error if one is a wildcard such as `0.0.0.0`.
fn advertised(config: &Config) -> Result<Member, String> {
    let (peer_address, api_address) = config.advertised();
    for (setting, address) in
        [("advertise_peer_address", &peer_address), ("advertise_api_address", &api_address)]
    {
        if config::is_anywhere(address) {
            return Err(format!(
                "other hosts cannot connect to {address}; set {setting} to the address of this node"
            ));
        }
    }
    Ok(Member { peer_address, api_address, instance_id: 0 })
}
