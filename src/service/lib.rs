//! The use cases of a lock cluster, shared by every protocol. The service knows the lock rules
//! of the core and replication behind a port; it opens no sockets and no files.
//!
//! A call passes seven steps, on one machine or on two:
//!
//! ```text
//!  the node that was called: Service
//!  1 audit     audited               called/forwarding  reports the call and its result
//!  2 deadline  answer_in_time        called/forwarding  ends it in time, or when its credential is revoked
//!  3 retry     ask_leader            called/forwarding  finds the leader, and decides what a lost answer means
//!
//!  the leader: LeaderService
//!  4 access    serve_as              leader             checks the rights of the caller again
//!  5 quota     execute_within_quota  leader/quota       names the account to charge
//!  6 queue     execute               leader/execute     waits while the lease stands in the queue
//!  7 propose   propose               leader/execute     puts the command into the log
//! ```
//! A [`RequestContext`](request::RequestContext) travels with the call: its caller, its deadline and its cancellation.
//! Replication then reports each applied entry to `called/upcalls`, which wakes waiters and watchers.
//!
//! Every node has both. Calls reach the leader's part through `serve_as` alone, from its own node or forwarded by
//! another one. Files that both need, such as `access` and `queries`, import neither.

use std::sync::{Arc, Mutex, OnceLock, Weak};

use oarlock_core::ids::{LeaseId, SessionId};
use tokio::sync::{Semaphore, watch};

use crate::access::Access;
use crate::auth::expiry_warnings::LongLivedCredentials;
use crate::gateway::pause_detector::ProcessPauseDetector;
use crate::gateway::queue_positions::QueuePositions;
use crate::gateway::recent_events::RecentEvents;
use crate::leader::LeaderService;
use crate::replicator::{Leadership, Replicator};
use crate::rpc::messages::NodeId;
use crate::telemetry::observer::{CallListener, Observer};
use crate::wait_estimate::HoldTimes;

pub mod access;
pub mod auth;
pub mod gateway;
mod leader;
pub mod members;
mod read;
pub mod replicator;
pub mod request;
pub mod restore;
pub mod rpc;
pub mod schedule;
pub mod single_node;
pub mod telemetry;
pub mod wait_estimate;

#[cfg(test)]
mod tests;

pub use rpc::messages::{REQUEST_DEADLINE, deadline_of};

/// Creates random 128-bit numbers for lease and session ids. An id is the right to use the lease,
/// so production takes the numbers from the operating system. A simulation passes its own source.
pub type IdSource = Box<dyn Fn() -> u128 + Send + Sync>;

type SharedIds = Arc<dyn Fn() -> u128 + Send + Sync>;

/// Limits of one node. They affect nothing that is replicated.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Calls that may wait in queues at once; each costs a task and some hundred bytes. The node
    /// rejects more as overloaded.
    pub waiting_calls_max: usize,
    /// Streams that may be open at once: watches, holds, and waits that report their position.
    pub streams_max: usize,
    /// Recent events kept for watchers; each costs some hundred bytes. A watcher that is further
    /// behind learns of a gap.
    pub events_kept_max: usize,
    /// Whether callers need a credential even if the cluster has none yet.
    pub auth_required: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            waiting_calls_max: 100_000,
            streams_max: 15_000,
            events_kept_max: 16_384,
            auth_required: false,
        }
    }
}

/// The use cases on the node that a client called.
pub struct Service<R: Replicator> {
    leader: LeaderService<R>,
    replicator: Arc<R>,
    observer: Arc<dyn Observer>,
    options: Options,
    node_id: NodeId,
    leadership: watch::Receiver<Leadership>,
    ids: SharedIds,
    access: Arc<Access<R>>,
    long_lived: Mutex<LongLivedCredentials>,
    recent_events: RecentEvents,
    free_streams: Arc<Semaphore>,
    /// The hold times from which waits are estimated.
    pub hold_times: Arc<HoldTimes>,
    /// The positions in the queues of locks.
    pub queue_positions: Arc<QueuePositions<R>>,
    call_listener: OnceLock<CallListener>,
    draining: watch::Sender<bool>,
    /// Whether this process stood still lately. The node runs its [`ProcessPauseDetector::watch`].
    pub pauses: Arc<ProcessPauseDetector>,
    this: Weak<Self>,
}

impl<R: Replicator> Service<R> {
    /// Creates the service on top of replication. The caller then passes it to replication as its
    /// [`ReplicationCallbacks`](replicator::ReplicationCallbacks), and runs [`Service::expire`].
    pub fn new(
        replicator: Arc<R>,
        observer: Arc<dyn Observer>,
        ids: IdSource,
        options: Options,
    ) -> Arc<Self> {
        let revision = replicator.with_machine(|machine| machine.revision().0);
        let ids = SharedIds::from(ids);
        let access = Arc::new(Access::new(Arc::clone(&replicator), options.auth_required));
        let hold_times = Arc::<HoldTimes>::default();
        let (draining, is_draining) = watch::channel(false);
        let leader = LeaderService::new(
            Arc::clone(&replicator),
            Arc::clone(&observer),
            Arc::clone(&ids),
            Arc::clone(&access),
            Arc::clone(&hold_times),
            is_draining,
            options.waiting_calls_max,
        );
        Arc::new_cyclic(|this| Self {
            leader,
            node_id: replicator.status().node_id,
            leadership: replicator.leadership(),
            queue_positions: QueuePositions::new(Arc::clone(&replicator)),
            observer,
            options,
            ids,
            access,
            long_lived: Mutex::default(),
            recent_events: RecentEvents::new(revision, options.events_kept_max),
            free_streams: Arc::new(Semaphore::new(options.streams_max)),
            hold_times,
            call_listener: OnceLock::new(),
            draining,
            pauses: Arc::default(),
            this: Weak::clone(this),
            replicator,
        })
    }

    /// Creates a random lease id.
    pub fn mint_lease_id(&self) -> LeaseId {
        LeaseId((self.ids)())
    }

    /// Creates a random session id.
    pub fn mint_session_id(&self) -> SessionId {
        SessionId((self.ids)())
    }

    /// The leader, as far as this node knows.
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// The observer, to which surfaces report their requests.
    pub fn observer(&self) -> &dyn Observer {
        self.observer.as_ref()
    }

    /// The recent events of this node.
    pub fn recent(&self) -> &RecentEvents {
        &self.recent_events
    }

    /// Stops accepting calls. Waiting calls are answered at once, so that their clients continue at
    /// another node. Other calls in progress complete.
    pub fn drain(&self) {
        self.draining.send_replace(true);
    }

    /// Expires what is due, completes removals of members and keeps planned freezes while this node leads. Never
    /// returns before replication stops.
    pub async fn expire(&self) {
        self.leader.expire().await;
    }

    /// Whether [`Service::drain`] was called.
    pub fn is_draining(&self) -> bool {
        *self.draining.borrow()
    }
}
