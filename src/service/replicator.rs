//! The port to replication: what the service asks of it, and what it calls back into.
//!
//! `raft::RaftReplicator` implements it, and [`solo`](crate::single_node) for tests. The port is
//! about one node: it proposes and reads here, or forwards to a given node. The service decides
//! which node to ask.

use std::time::Duration;

use oarlock_core::command::Command;
use oarlock_core::event::Event;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use tokio::sync::watch;

use crate::rpc::alarm::Alarm;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    KnownMember, MembershipError, NodeId, RpcRequest, RpcResponse, TransferResult,
};

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub leader_id: Option<NodeId>,
    /// Grows with each election.
    pub term: u64,
    /// Whether this node leads and can propose: it has applied the first entry of its term, and its
    /// lease clock runs.
    pub serving_here: bool,
}

/// A member of the cluster, as the status shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: NodeId,
    /// `host:port` of its HTTP API.
    pub api_address: String,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    pub voter: bool,
    /// The instance that must answer under this id.
    pub instance_id: u128,
    /// Log entries that the member has not acknowledged yet. Only the leader knows it.
    pub lag_entries: Option<u64>,
}

/// Fills the buffer from an offset of a backup, or fails.
pub type ReadAt = Box<dyn Fn(&mut [u8], u64) -> std::io::Result<()> + Send + Sync>;

/// A consistent copy of the state with checksums. It can be read until it is dropped.
pub struct Backup {
    /// The log position at which the state was copied.
    pub applied_index: u64,
    /// Length of the copy.
    pub bytes: u64,
    /// Blocks while it reads from the disk.
    pub read_at: ReadAt,
}

/// What one node knows of its cluster.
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
    /// Time since a majority last acknowledged the leader, as far as this node knows.
    pub quorum_age: Option<Duration>,
    /// The other members that are responsive: on the leader those that acknowledged a recent
    /// heartbeat, and on other nodes those to which a connection is up.
    pub answering: Option<Vec<NodeId>>,
    /// Members whose state differs from that of this leader, though it should not.
    pub different: Vec<NodeId>,
    /// Members for which this node recently rejected a process that runs on copied data.
    pub conflicting: Vec<NodeId>,
    /// Whether this node was a leader that could not commit within the last five minutes.
    pub stalled_recently: bool,
    /// Whether this node keeps the view of its state in memory, because the library that writes it hangs.
    pub view_hangs: bool,
    pub level: LevelStatus,
}

/// The behaviour level of the log, and what keeps it from rising.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LevelStatus {
    /// The level of the log, as far as this node has applied it.
    pub in_use: u16,
    /// The highest level that the build of this node knows.
    pub known: u16,
    /// The members whose setting `behaviour_level_max` is below `known`, with that setting, as far as this node has heard them.
    pub held_by: Vec<(NodeId, u16)>,
}

/// A change of the members, which replication makes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner, and does not wait until it has caught up.
    Add(KnownMember),
    /// Changes the addresses of a member. Its instance stays.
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

/// Why a proposal has no outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposeError {
    /// Not done: this node did not propose it.
    NotDone(&'static str),
    /// Not done: this node does not lead. The leader may be known.
    NotLeader(Option<NodeId>),
    /// Perhaps done: Raft has accepted the command, and the outcome is unknown.
    Unknown(&'static str),
}

impl From<ProposeError> for ServiceError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotDone(why) => Self::Overloaded(why.to_owned()),
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::Unknown(why) => Self::Unknown(why.to_owned()),
        }
    }
}

/// Why a forwarded call has no reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardError {
    /// Not done: nothing was sent.
    NotSent(String),
    /// Perhaps done: the call was sent, and no answer came back.
    Broken(String),
    /// The other node answered with an error.
    Remote(ServiceError),
}

/// A boxed future, for calls through trait objects.
pub type BoxFuture<T> = futures_util::future::BoxFuture<'static, T>;

/// What replication calls back into. The service implements it. The methods must not block.
pub trait ReplicationCallbacks: Send + Sync + 'static {
    /// Events and outcomes of one applied entry, in log order, on every node.
    fn applied(&self, events: Vec<Event>, outcomes: &[Outcome]);
    /// Answers a call that another node forwarded, with the id of the caller's credential.
    /// Replication drops the future when the other node has given up.
    fn call(
        &self,
        credential_id: Option<String>,
        call: RpcRequest,
    ) -> BoxFuture<Result<RpcResponse, ServiceError>>;
}

/// Replication, as the use cases need it.
pub trait Replicator: Send + Sync + 'static {
    /// Proposes a command, with the lease time of its arrival. Returns once this node has applied
    /// it.
    fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Outcome, ProposeError>> + Send;

    /// Proposes commands that enter the log in this order. Returns one result for each.
    fn propose_all(
        &self,
        commands: Vec<Command>,
    ) -> impl Future<Output = Vec<Result<Outcome, ProposeError>>> + Send {
        async move {
            let mut results = Vec::with_capacity(commands.len());
            for command in commands {
                results.push(self.propose(command).await);
            }
            results
        }
    }

    /// Whether entries may carry commands of this behaviour level: not while a member runs a build
    /// that cannot read them.
    fn writes_level(&self, _level: u16) -> bool {
        true
    }

    /// Proposes a command and does not wait for the outcome. Keeps the order of proposals. Does
    /// nothing if this node does not lead.
    fn propose_detached(&self, command: Command);

    /// Returns once a majority has confirmed after the call that this node leads, and this node has
    /// applied everything that was committed before.
    fn read_barrier(&self) -> impl Future<Output = Result<(), ProposeError>> + Send;

    /// Copies the state of this node once it has reached this log position.
    fn backup(
        &self,
        applied_index: u64,
    ) -> impl Future<Output = Result<Backup, ProposeError>> + Send;

    /// Rows that this node has to write until a copy of its present state is complete.
    fn rows_to_back_up(&self) -> u64;

    /// Transfers leadership to that voter, or to the one with the most complete log. Asks no voter
    /// that has not answered lately. If the voter does not take over, the others elect a leader.
    fn transfer_leader(
        &self,
        to: Option<NodeId>,
    ) -> impl Future<Output = Result<TransferResult, ProposeError>> + Send;

    /// Changes the members and returns once that is committed. One change runs at a time. A leader
    /// that has to remove itself transfers leadership first, and returns the new leader as an
    /// error.
    fn change_members(
        &self,
        change: MemberChange,
    ) -> impl Future<Output = Result<Result<(), MembershipError>, ProposeError>> + Send;

    /// Connects to a member also where it says that it is: without it there may be no majority for a
    /// change of its address.
    fn expect_at(&self, _member: NodeId, _peer_address: &str) {}

    /// Watches the leadership.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Reads the state of this node. The closure must return at once, because it blocks `apply`.
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T;

    /// The lease clock. It runs on the leader; on a follower it is the time of the last applied
    /// entry.
    fn lease_now(&self) -> LeaseTime;

    /// The wall clock in milliseconds since 1970. Only plans of people depend on it, never who gets a lock.
    fn wall_ms(&self) -> u64;

    /// Forwards a call to another node, with the id of the caller's credential. It has no deadline:
    /// the service drops the future.
    fn forward(
        &self,
        to: NodeId,
        credential_id: Option<String>,
        call: RpcRequest,
    ) -> impl Future<Output = Result<RpcResponse, ForwardError>> + Send;

    /// What this node knows of its cluster.
    fn status(&self) -> ClusterStatus;

    /// Why replication rejects new grants while this node leads.
    fn alarms(&self) -> Vec<Alarm> {
        Vec::new()
    }

    /// Returns whether this node leads a quorum and still cannot commit its entries.
    fn is_commit_stalled(&self) -> bool {
        false
    }

    /// Sums of the rows of this node by log index, the oldest first. Members that applied the same
    /// entries have the same sum.
    fn state_sums(&self) -> Vec<(u64, u64)> {
        Vec::new()
    }

    /// How old the state of this node may be; `None` if unknown.
    fn staleness(&self) -> Option<Duration>;
}
