//! The interface between the service and replication.
//!
//! `RaftReplicator` implements [`Replicator`] in production, and `SingleNode` does in tests. A
//! replicator represents one node: it proposes and reads locally, or forwards to a given peer.
//! Finding the leader and retrying are the service's job.

use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_core::command::Command;
use oarlock_core::event::Event;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::diagnostics::RaftDiagnostics;
use crate::rpc::alarm::Alarm;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    KnownMember, MembershipError, NodeId, RpcRequest, RpcResponse, TransferResult,
};

/// A node's view of the current Raft leader and term. The service uses it to decide whether to
/// handle a request itself or forward it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub leader_id: Option<NodeId>,
    /// The Raft term.
    pub term: u64,
    /// Whether this node is the leader and ready to propose: it has applied the first entry of its
    /// term, and its lease clock is running.
    pub serving_here: bool,
}

/// A cluster member with its addresses, role and replication lag, as the replication layer reports
/// it for the cluster status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: NodeId,
    /// `host:port` of its HTTP API.
    pub api_address: String,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    pub voter: bool,
    /// The id of the only instance that may use this node id.
    pub instance_id: u128,
    /// Number of log entries that the member has not acknowledged. Only set on the leader.
    pub lag_entries: Option<u64>,
}

/// Fills a buffer with the bytes of a backup at an offset.
pub type ReadAt = Box<dyn Fn(&mut [u8], u64) -> std::io::Result<()> + Send + Sync>;

/// A consistent, checksummed copy of the state. It stays readable until it is dropped.
pub struct Backup {
    /// The log index at which the state was copied.
    pub applied_index: u64,
    /// Length of the copy.
    pub bytes: u64,
    /// Performs blocking disk reads.
    pub read_at: ReadAt,
}

/// One node's view of its Raft cluster: the leader, term, log positions and members. It is the
/// source of status responses and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    pub cluster_id: Option<u128>,
    pub node_id: NodeId,
    pub leader_id: Option<NodeId>,
    pub term: u64,
    pub last_log_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub members: Vec<MemberStatus>,
    /// Time since a quorum last acknowledged the leader, as seen by this node.
    pub quorum_age: Option<Duration>,
    /// The other members that are responsive: on the leader those that acknowledged a recent
    /// heartbeat, and on other nodes those to which a connection is up.
    pub answering: Option<Vec<NodeId>>,
    /// The latest comparison of states with each other voter. Only set on the leader.
    pub comparisons: Option<Vec<Comparison>>,
    /// Members for which this node recently rejected a process that runs on copied data.
    pub conflicting: Vec<NodeId>,
    /// Whether this node was a leader that could not commit within the last five minutes.
    pub stalled_recently: bool,
    /// Whether the state store's backend hangs, so that this node keeps the store in memory.
    pub view_hangs: bool,
    pub level: LevelStatus,
}

impl ClusterStatus {
    /// Returns the members whose state has diverged from this leader's.
    pub fn different(&self) -> Vec<NodeId> {
        let comparisons = self.comparisons.iter().flatten();
        comparisons.filter(|voter| voter.differs).map(|voter| voter.node_id).collect()
    }

    /// Returns the time within which this leader has compared its state with every other voter.
    /// Returns `None` on a follower, or if some voter was not compared yet.
    pub fn comparison_age(&self) -> Option<Duration> {
        let mut comparisons = self.comparisons.as_ref()?.iter();
        comparisons.try_fold(Duration::ZERO, |oldest, voter| Some(oldest.max(voter.age?)))
    }
}

/// The latest comparison of the leader's state with that of another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comparison {
    pub node_id: NodeId,
    /// `None` if the states were not compared since this node became the leader.
    pub age: Option<Duration>,
    pub differs: bool,
}

/// The cluster's feature level, and the members that keep it from rising.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LevelStatus {
    /// The feature level of the entries that this node has applied.
    pub in_use: u16,
    /// The highest feature level that this binary supports.
    pub known: u16,
    /// The members known to pin `behaviour_level_max` below `known`, each with its setting.
    pub held_by: Vec<(NodeId, u16)>,
}

/// A change of the Raft membership, such as adding a learner or removing a node, that the leader's
/// service passes to the replication layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner without waiting for it to catch up.
    Add(KnownMember),
    /// Updates a member's addresses. Its instance id does not change.
    Move(KnownMember),
    Promote(NodeId),
    Remove {
        node_id: NodeId,
        force: bool,
    },
    Replace {
        old: NodeId,
        new: NodeId,
    },
}

/// The reason why a command proposed to Raft returned no outcome. The variant determines whether
/// the command may still be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposeError {
    /// Not applied: this node did not propose the command.
    NotApplied(&'static str),
    /// Not applied: this node is not the leader. Contains the leader's id, if known.
    NotLeader(Option<NodeId>),
    /// Raft accepted the command, which may or may not be applied.
    Unknown(&'static str),
}

impl From<ProposeError> for ServiceError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotApplied(reason) => Self::Overloaded(reason.to_owned()),
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::Unknown(reason) => Self::Unknown(reason.to_owned()),
        }
    }
}

/// The failure of a request that this node forwarded to the leader. The variant determines whether
/// the leader may have applied it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardError {
    /// Not applied: the request was never sent.
    NotSent(String),
    /// The request was sent but no response arrived, so it may have been applied.
    Broken(String),
    /// The peer responded with an error.
    Remote(ServiceError),
}

/// Callbacks from the replicator into the service. They must not block.
pub trait ReplicationCallbacks: Send + Sync + 'static {
    /// Events and outcomes of one applied entry, in log order, on every node.
    fn applied(&self, events: Vec<Event>, outcomes: &[Outcome]);
    /// Serves a request that a peer forwarded, with the id of the caller's credential. The
    /// replicator drops the future if the peer cancels the request.
    fn call(
        &self,
        credential_id: Option<String>,
        request: RpcRequest,
    ) -> BoxFuture<'static, Result<RpcResponse, ServiceError>>;
}

/// The operations that the service needs from the replication layer.
///
/// The service holds a trait object, at the cost of one allocation per proposal or batch. With a
/// type parameter instead, the service and all protocols would be compiled again in every crate
/// that names a replicator.
pub trait Replicator: Send + Sync + 'static {
    /// Proposes a command, stamped with the lease time of its arrival. Returns when this node has
    /// applied it.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>>;

    /// Proposes a batch of commands in order, and returns one result per command.
    fn propose_all(
        &self,
        commands: Vec<Command>,
    ) -> BoxFuture<'_, Vec<Result<Outcome, ProposeError>>> {
        Box::pin(async move {
            let mut results = Vec::with_capacity(commands.len());
            for command in commands {
                results.push(self.propose(command).await);
            }
            results
        })
    }

    /// Whether the log accepts commands of this feature level. It does not while a member is unable
    /// to decode them. A node that is not the leader goes by the entries that it has applied.
    fn writes_level(&self, _level: u16) -> bool {
        true
    }

    /// Proposes a command without waiting for its outcome. Preserves the order of proposals. If
    /// the command is lost, all waiters are detached before another command is accepted.
    fn propose_detached(&self, command: Command);

    /// Waits until a read of the local state is linearizable: a quorum has confirmed this node's
    /// leadership after the call, and all previously committed entries are applied.
    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>>;

    /// Copies the local state once it has reached `applied_index`.
    fn backup(&self, applied_index: u64) -> BoxFuture<'_, Result<Backup, ProposeError>>;

    /// Returns the number of rows that must be flushed before a backup of the current state is
    /// complete.
    fn rows_to_back_up(&self) -> u64;

    /// Transfers leadership to the given voter, or to the voter with the most complete log.
    /// Unresponsive voters are never chosen. If the target does not take over, a regular election
    /// follows.
    fn transfer_leader(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<TransferResult, ProposeError>>;

    /// Changes the membership and waits for the commit. Only one change runs at a time. A leader
    /// that is to be removed first transfers leadership, and returns the new leader in the error.
    fn change_members(
        &self,
        change: MemberChange,
    ) -> BoxFuture<'_, Result<Result<(), MembershipError>, ProposeError>>;

    /// Adds an address at which to dial a member. The leader calls this when a member reports a new
    /// address, because without that member there may be no quorum to commit the change. The
    /// default does nothing, for test replicators that have no peer connections.
    fn expect_at(&self, _member: NodeId, _peer_address: &str) {}

    /// Watches the leadership. The receivers are also notified, with an unchanged value, when this
    /// leader has regained its quorum and detached all waiters. Connected ones must attach again.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Returns a future that completes once this node has applied an entry or installed a snapshot.
    /// It observes every change after this call, even one before its first poll.
    fn next_apply(&self) -> BoxFuture<'_, ()>;

    /// Calls `visit` exactly once with the local state machine. A method of a trait object cannot
    /// be generic, so callers that need a result use `with_machine`.
    fn visit_machine(&self, visit: &mut dyn FnMut(&Machine));

    /// Returns the lease clock. It runs on the leader; on a follower it is the time of the last
    /// applied entry.
    fn lease_now(&self) -> LeaseTime;

    /// Returns the wall clock in milliseconds since the Unix epoch. Schedules depend on it, but
    /// mutual exclusion never does.
    fn wall_ms(&self) -> u64;

    /// Forwards a request to a peer, with the id of the caller's credential. There is no timeout;
    /// the service drops the future at the request's deadline.
    fn forward(
        &self,
        to: NodeId,
        credential_id: Option<String>,
        request: RpcRequest,
    ) -> BoxFuture<'_, Result<RpcResponse, ForwardError>>;

    /// Like [`Self::forward`], for a request whose client was last known to be connected at
    /// `connected_at`. The peer rejects a write by name, such as a Redis `DEL`, that arrives too
    /// long after that time, because it could hit a later holder. The default ignores the time, for
    /// test replicators that have no peer connections.
    fn forward_since(
        &self,
        to: NodeId,
        credential_id: Option<String>,
        request: RpcRequest,
        _connected_at: Option<Instant>,
    ) -> BoxFuture<'_, Result<RpcResponse, ForwardError>> {
        self.forward(to, credential_id, request)
    }

    /// Returns this node's view of the cluster.
    fn status(&self) -> ClusterStatus;

    /// Returns this node's links and recent elections.
    fn diagnostics(&self) -> RaftDiagnostics {
        RaftDiagnostics::default()
    }

    /// Returns the replication alarms that block new grants while this node is the leader.
    fn alarms(&self) -> Vec<Alarm> {
        Vec::new()
    }

    /// Returns whether this node leads a quorum and still cannot commit its entries.
    fn is_commit_stalled(&self) -> bool {
        false
    }

    /// Returns pairs of log index and state hash, oldest first. Members that have applied the same
    /// entries have the same hash.
    fn state_hashes(&self) -> Vec<(u64, u64)> {
        Vec::new()
    }

    /// Returns whether there is a connection on which a request can be forwarded to `node`. An
    /// interruption that is shorter than a failover does not count.
    fn can_forward_to(&self, _node: NodeId) -> bool {
        true
    }

    /// Returns the estimated age of the local state, or `None` if it is unknown.
    fn staleness(&self) -> Option<Duration>;
}

impl dyn Replicator + '_ {
    /// Reads the local state machine. The closure must be brief, because it blocks `apply`.
    pub fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        let mut read = Some(read);
        let mut result = None;
        self.visit_machine(&mut |machine| result = read.take().map(|read| read(machine)));
        result.expect("the replicator visits its state machine exactly once")
    }
}
