//! The client: the state that all its requests share. Its methods are in the modules above it.
//!
//! The modules are layers. Each imports only those in lower rows:
//!
//! ```text
//!  lock        guards that renew themselves, elections, scheduled jobs, named holders
//!  acquire     sends an acquire, waits for the grant, and cleans up after a cancellation
//!  api         one method for each other endpoint
//!  request     retry policies, and the classification of responses
//!  client      this module
//!  config      options, from the application or the environment
//!  transport   connections, the ranking of nodes, hedging
//!  auth        credentials, and their replacement at run time
//!  net         addresses, DNS, proxies, TLS settings
//!  host        clocks, randomness and the resolver
//! ```

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use oarlock_core::command::LEVEL_OF_HOLDER_RULES;
use oarlock_core::timing::HEDGE_DELAY;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock::{ms, since_boot};
use crate::config::options::Options;
use crate::transport::binding::ClusterBinding;
use crate::transport::copies::CopyTracker;
use crate::transport::hedge::{AttemptLog, RESEND_INTERVAL, deadline_after};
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
    /// The interval at which this clone sends a renewal or release again while it has no result.
    pub(crate) resend_interval: Duration,
    /// Number of releases and cancellations in progress; see [`Client::given_back`].
    pub(crate) pending_cleanups: Arc<watch::Sender<usize>>,
    /// Whether a request that is rejected with `not-upgraded` is retried until its deadline.
    pub(crate) waits_for_upgrade: bool,
    /// The feature level that the requests of this clone need. A rejection by a cluster below it
    /// may be due to its age; see [`Client::requiring_level`].
    pub(crate) required_level: u16,
    /// The budget of wait connections, which all clients of the process share.
    pub(crate) wait_queue: Arc<WaitQueue>,
    /// Set by a test cluster, so that guards notice a force release before their next renewal.
    pub(crate) revocations: Option<watch::Receiver<Revocations>>,
    /// Tracks the writes of this clone; see [`Client::tracking_copies`].
    pub(crate) copies: CopyTracker,
    /// Set if this clone stays with one cluster; see [`Client::bound_to_cluster`].
    pub(crate) binding: Option<Arc<ClusterBinding>>,
    /// The end of all requests of this clone; see [`Client::for_acquire`].
    pub(crate) acquire_deadline: Option<Instant>,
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
            resend_interval: RESEND_INTERVAL,
            pending_cleanups: Arc::default(),
            waits_for_upgrade: true,
            required_level: LEVEL_OF_HOLDER_RULES,
            wait_queue: WaitQueue::of_process(),
            revocations: None,
            copies: CopyTracker::default(),
            binding: None,
            acquire_deadline: None,
        }
    }

    /// Returns the ID of the cluster that the client uses: the one that it reached first, or the
    /// one in [`Identity::with_cluster`]. `oarlock dev` and nodes before release 0.6.0 send none.
    ///
    /// No other cluster executes the client's requests, unless it was restored from this one. If
    /// another cluster responds at all endpoints for a call's whole timeout, that call fails (see
    /// [`ClientError::is_cluster_replaced`]), and all locks, waits and watches end. Later calls use
    /// the new cluster, unless it rejects the ID that the identity names.
    ///
    /// [`Identity::with_cluster`]: crate::Identity::with_cluster
    /// [`ClientError::is_cluster_replaced`]: crate::ClientError::is_cluster_replaced
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.binding().id()
    }

    /// Returns a clone that never changes its cluster. Once the client has done so, every request
    /// of the clone fails.
    #[doc(hidden)]
    #[must_use]
    pub fn bound_to_cluster(&self) -> Self {
        Self { binding: Some(self.binding()), ..self.clone() }
    }

    /// Like [`Client::bound_to_cluster`], but clones only if necessary. Each call starts with this,
    /// so that all its attempts go to one cluster.
    pub(crate) fn bound(&self) -> Cow<'_, Self> {
        match self.binding {
            Some(_) => Cow::Borrowed(self),
            None => Cow::Owned(self.bound_to_cluster()),
        }
    }

    pub(crate) fn binding(&self) -> Arc<ClusterBinding> {
        self.binding.clone().unwrap_or_else(|| self.nodes.binding())
    }

    /// Creates the log for the attempts of one request.
    pub(crate) fn attempt_log(&self) -> AttemptLog {
        AttemptLog::new(self.binding(), self.copies.clone())
    }

    /// Returns a clone for all requests of one acquire, including further attempts and a first
    /// renewal. They go to one cluster, and end one timeout after `wait_until`, which is the end of
    /// the wait as time since boot.
    #[doc(hidden)]
    #[must_use]
    pub fn for_acquire(&self, wait_until: Duration) -> Self {
        let wait = wait_until.saturating_sub(since_boot());
        let deadline = deadline_after(wait.saturating_add(self.options.deadline));
        Self { acquire_deadline: Some(deadline), ..self.bound_to_cluster() }
    }

    /// Returns a clone for the work that continues after an acquire, such as renewals or a cleanup.
    pub(crate) fn after_acquire(&self) -> Self {
        Self { acquire_deadline: None, ..self.bound_to_cluster() }
    }

    /// Returns the deadline of a request that starts now, and may wait for a lock for `wait`.
    pub(crate) fn deadline(&self, wait: Duration) -> Instant {
        let deadline = deadline_after(self.options.deadline.saturating_add(wait));
        self.acquire_deadline.map_or(deadline, |acquire_deadline| acquire_deadline.min(deadline))
    }

    /// Returns a clone that reports `not-upgraded` immediately, as [`ClientError::Refused`]. By
    /// default, such a request is retried until its deadline. Use the clone for a request that has
    /// a fallback for older clusters. The clone still retries if the node reports a feature level
    /// that needs no fallback; see [`ClientError::may_be_unsupported`].
    ///
    /// [`ClientError::Refused`]: crate::ClientError::Refused
    /// [`ClientError::may_be_unsupported`]: crate::ClientError::may_be_unsupported
    #[must_use]
    pub fn without_upgrade_wait(&self) -> Self {
        Self { waits_for_upgrade: false, ..self.clone() }
    }

    /// Returns a clone for one acquire, on which [`Client::has_unresolved_copy`] reports.
    #[doc(hidden)]
    #[must_use]
    pub fn tracking_copies(&self) -> Self {
        Self { copies: CopyTracker::enabled(), ..self.bound_to_cluster() }
    }

    /// Whether the acquire of this clone was queued, or has a copy without a definite response.
    /// Call it after the future of the acquire has completed or was dropped.
    #[doc(hidden)]
    pub fn has_unresolved_copy(&self) -> bool {
        self.copies.has_unresolved()
    }

    /// Describes the evidence of a lost quorum since a node last served a request, if there is any.
    #[doc(hidden)]
    pub fn quorum_hint(&self) -> Option<&'static str> {
        self.nodes.quorum_hint.text()
    }

    /// Whether a node has reported since then that it has no leader with a quorum.
    #[doc(hidden)]
    pub fn has_no_leader(&self) -> bool {
        self.nodes.quorum_hint.is_confirmed()
    }

    /// Returns a client for a request that needs this feature level. The default is level 7, which
    /// suffices for most requests, so most calls need no clone.
    pub(crate) fn requiring_level(&self, required_level: u16) -> Cow<'_, Self> {
        if required_level == self.required_level {
            return Cow::Borrowed(self);
        }
        Cow::Owned(Self { required_level, ..self.clone() })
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
