//! Opens the data directory, and rejects one that is incomplete or belongs to another node.

use std::collections::BTreeMap;
use std::sync::Arc;

use oarlock_observe::metrics::Metrics;
use oarlock_raft::startup::peer_check::explain_rejection;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::disk::Files;
use oarlock_storage::identity::{Identity, load_configured_id};
use oarlock_storage::incarnation::IncarnationLog;
use oarlock_storage::log::LogStore;
use oarlock_storage::rejection;
use oarlock_storage::types::Member;

use crate::config::Config;
use crate::error::{NodeError, context};
use crate::host::Host;

/// The identity and the Raft log in a node's data directory, opened and verified at startup.
pub(super) struct Store {
    /// `None` until the node has bootstrapped or joined a cluster.
    pub(super) identity: Option<Identity>,
    pub(super) log: LogStore,
    /// Whether a restored state is waiting to seed the cluster that this node bootstraps.
    pub(super) is_restored: bool,
    pub(super) incarnations: IncarnationLog,
    /// The data directory itself.
    pub(super) root: Arc<dyn Files>,
}

impl Store {
    /// Opens the data directory and the log. Fails if this node must not run with them.
    pub(super) fn open(
        config: &Config,
        host: &dyn Host,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, NodeError> {
        let root = host.open_data_directory().map_err(context("open the data directory"))?;
        let identity = identity(config, &*root)?;
        // A restored state applies only to the first start, before the log is in use.
        let has_joined = identity.as_ref().is_some_and(|identity| identity.joined);
        let is_restored = host
            .has_restored_state(has_joined)
            .map_err(context("start from the restored state"))?;

        // A node that its cluster has rejected permanently stores the reason, and must not start
        // again.
        let rejection_reason =
            rejection::load(&*root).map_err(context("read the file `rejected`"))?;
        if let Some(reason) = rejection_reason {
            let file = config.data_dir.join(rejection::FILE_NAME);
            // This selects the advice for a node that has an identity, as opposed to an empty
            // directory.
            let has_data = true;
            let explanation = explain_rejection(&reason, has_data);
            return Err(NodeError::Refused(format!("{} exists: {explanation}", file.display())));
        }

        let observer = Arc::clone(metrics);
        let observe = Box::new(move |took, _bytes| observer.fsync(took));
        let log = host.open_log(observe).map_err(context("open the log"))?;
        check_log_matches_identity(config, identity.as_ref(), &log)?;

        // Each start gets a random id, by which peers detect a disk that was reverted.
        let incarnations = IncarnationLog::begin(&*root, host.random_u64())
            .map_err(context("record this start in the data directory"))?;
        Ok(Self { identity, log, is_restored, incarnations, root })
    }

    /// Returns a function that stores a permanent rejection of this node.
    pub(super) fn rejection_writer(&self) -> impl Fn(&str) + Send + Sync + 'static {
        let root = Arc::clone(&self.root);
        move |reason| {
            if let Err(error) = rejection::save(&*root, reason) {
                tracing::error!(
                    %error,
                    "cannot write the file `rejected`; do not restart this node"
                );
            }
        }
    }
}

/// Fails if the data directory has lost either its identity file or its log.
fn check_log_matches_identity(
    config: &Config,
    identity: Option<&Identity>,
    log: &LogStore,
) -> Result<(), NodeError> {
    let dir = config.data_dir.display();
    match identity {
        None if !log.is_empty() => Err(NodeError::Failed(format!(
            "{dir} contains a log but no identity file; put the file back, or move the directory \
             away and rejoin under a new ID"
        ))),
        Some(identity) if identity.joined && log.is_empty() => Err(NodeError::Failed(format!(
            "the log in {dir} is missing, and with it this node's vote, so the node must not vote \
             under this ID again; move the directory away and rejoin under a new ID. Only if the \
             cluster is new and has never had a leader, empty the directory and restart the node"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Loads the identity from the data directory. Returns `None` if the node has none, or if its join
/// request was never accepted. Fails if the directory belongs to another host.
pub(super) fn identity(config: &Config, dir: &dyn Files) -> Result<Option<Identity>, NodeError> {
    let action = format!("read the identity file in {}", config.data_dir.display());
    let identity = match Identity::load(dir).map_err(context(&action))? {
        Some(identity) if !identity.is_pending() => identity,
        Some(_) | None => return Ok(None),
    };

    // A node that joined (`invited`) has the id of its join token, and may keep its configured
    // `node_id`. That value was stored when it joined.
    let stored_id =
        load_configured_id(dir).map_err(context("read the node_id with which this node joined"))?;
    let joined_as = if identity.invited { stored_id } else { None };
    if config.node_id == identity.node_id || joined_as == Some(config.node_id) {
        return Ok(Some(identity));
    }

    let join_hint = match joined_as {
        Some(id) => format!(" (it joined with node_id = {id})"),
        None => String::new(),
    };
    Err(NodeError::Failed(format!(
        "{} belongs to node {}{join_hint}, but the configuration is for node {}; correct node_id \
         or data_dir, or mount this node's volume",
        config.data_dir.display(),
        identity.node_id,
        config.node_id
    )))
}

/// Returns the members that the configuration lists. Their instance ids are not known yet.
pub(super) fn initial_members(config: &Config) -> BTreeMap<NodeId, Member> {
    let mut members = BTreeMap::new();
    for member in &config.members {
        let peer_address = member.peer_address.clone();
        let api_address = member.api_address.clone();
        members.insert(member.id, Member { peer_address, api_address, instance_id: 0 });
    }
    members
}
