//! The client: the state that all its requests share. Its methods are in the modules above it.
//!
//! The modules are layers. Each imports only those in lower rows:
//!
//! ```text
//!  lock        the acquire loop, guards that renew themselves, elections, scheduled jobs, named holders
//!  acquire     sends one acquire, waits for the grant, and cleans up after a cancellation
//!  api         one method for each other endpoint
//!  request     retry policies, and the classification of responses
//!  client      this module
//!  config      options, from the application or the environment
//!  transport   connections, the ranking of nodes, hedging
//!  call        the deadline of a call, and whether it may have been applied
//!  auth        credentials, and their replacement at run time
//!  net         addresses, DNS, proxies, TLS settings
//!  host        clocks, randomness and the resolver
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use oarlock_core::timing::HEDGE_DELAY;
use tokio::sync::watch;

use crate::call::Call;
use crate::clock::ms;
use crate::config::options::Options;
use crate::transport::nodes::Nodes;
use crate::transport::wait_budget::WaitQueue;
use crate::wire::{ClusterId, Problem};

/// A client of one cluster.
///
/// Requests run concurrently. Under light load each uses a pooled connection; under heavy load they
/// are multiplexed on one. An unresponsive node does not block requests while other nodes are
/// available. The client keeps to [one cluster](Client::cluster_id).
///
/// Clones are cheap, and share connections and node health.
#[derive(Clone)]
pub struct Client {
    pub(crate) options: Arc<Options>,
    pub(crate) nodes: Arc<Nodes>,
    /// Current hedging delay for renewals.
    pub(crate) renewal_hedge_ms: Arc<AtomicU64>,
    /// Number of releases and cancellations in progress; see [`Client::given_back`].
    pub(crate) pending_cleanups: Arc<watch::Sender<usize>>,
    /// The budget of wait connections, which all clients of the process share.
    pub(crate) wait_queue: Arc<WaitQueue>,
    /// Set by a test cluster, so that guards notice a force release before their next renewal.
    pub(crate) revocations: Option<watch::Receiver<Revocations>>,
}

/// The `lease-gone` errors of force-released grants, by fencing token.
pub(crate) type Revocations = BTreeMap<u64, Problem>;

impl Client {
    /// Creates a client, which connects lazily. An `https://` endpoint uses the system's trust
    /// store unless the identity has a CA.
    pub fn new(options: Options) -> Self {
        let nodes = Nodes::new(&options.endpoints, options.identity.clone());
        Self {
            options: Arc::new(options),
            nodes: Arc::new(nodes),
            renewal_hedge_ms: Arc::new(AtomicU64::new(ms(HEDGE_DELAY))),
            pending_cleanups: Arc::default(),
            wait_queue: WaitQueue::of_process(),
            revocations: None,
        }
    }

    /// Returns the ID of the cluster that the client uses: the one that it reached first, or the
    /// one in [`Identity::with_cluster`]. `oarlock dev` sends none.
    ///
    /// No other cluster executes the client's requests, unless it was restored from this one. The
    /// response of another cluster is a failed attempt. A call that reaches its deadline that way
    /// names both clusters (see [`ClientError::is_cluster_replaced`]). If the caller drops the call
    /// earlier, a `tracing` warning does.
    ///
    /// [`Identity::with_cluster`]: crate::Identity::with_cluster
    /// [`ClientError::is_cluster_replaced`]: crate::ClientError::is_cluster_replaced
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.nodes.binding.id()
    }

    /// Starts a call that does not wait for a lock.
    pub(crate) fn call(&self) -> Call {
        self.waiting_call(Duration::ZERO)
    }

    /// Starts a call that ends one timeout after its wait for a lock.
    pub(crate) fn waiting_call(&self, wait: Duration) -> Call {
        Call::new(self.options.deadline, wait)
    }

    /// Describes the evidence of a lost quorum since a node last served a request, if there is any.
    #[doc(hidden)]
    pub fn quorum_hint(&self) -> Option<&'static str> {
        self.nodes.quorum_hint.text()
    }

    /// Names both clusters and the remedy, if only another cluster has responded lately.
    #[doc(hidden)]
    pub fn foreign_cluster_hint(&self) -> Option<String> {
        self.nodes.binding.foreign_hint()
    }

    /// Returns the last error of a wait, if its attempts have failed for a few seconds.
    #[doc(hidden)]
    pub fn outage_error(&self) -> Option<String> {
        self.nodes.outage.last_error()
    }

    /// Whether a node has reported that it has no leader with a quorum, since one last served a request.
    #[doc(hidden)]
    pub fn has_no_leader(&self) -> bool {
        self.nodes.quorum_hint.is_confirmed()
    }

    /// Returns the last JWT that the cluster has accepted from this client. A child process can
    /// pass it to [`Identity::with_former_jwt`].
    ///
    /// Until a request has succeeded, this is the former JWT of the client's identity if it has
    /// one, and otherwise its first JWT. Returns `None` if the client does not authenticate with a
    /// JWT.
    ///
    /// [`Identity::with_former_jwt`]: crate::Identity::with_former_jwt
    pub fn last_accepted_jwt(&self) -> Option<String> {
        self.nodes.credentials.last_accepted_jwt()
    }
}
