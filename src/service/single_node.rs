//! An in-memory, single-node replicator for tests.
//!
//! It has no log and no disk, and applies each command immediately. Its clocks follow tokio's
//! clock, which tests can pause.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_core::command::{Command, Entry, LEVEL};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replicator::{
    Backup, ClusterStatus, ForwardError, Leadership, MemberChange, MemberStatus, ProposeError,
    ReplicationCallbacks, Replicator,
};
use crate::rpc::messages::{MembershipError, NodeId, RpcRequest, RpcResponse, TransferResult};
use crate::telemetry::observer::NoopObserver;
use crate::{Options, Service};

/// The initial wall clock, 2026-01-01. Fixed so that tests are deterministic.
const START_WALL_MS: u64 = 1_767_225_600_000;
const NODE_ID: NodeId = 1;

/// An in-memory replacement for Raft in tests of the service and the protocols: a cluster of one
/// node that applies each command immediately.
pub struct SingleNode {
    started: Instant,
    /// The wall clock at `started`, in milliseconds since the Unix epoch.
    started_wall_ms: AtomicU64,
    /// The feature level at which entries are written.
    level: AtomicU16,
    machine: Mutex<Machine>,
    applied_index: watch::Sender<u64>,
    visit_count: AtomicU64,
    commit_delay: Mutex<Duration>,
    member_ids: Mutex<Vec<NodeId>>,
    are_peers_silent: AtomicBool,
    callbacks: OnceLock<Weak<dyn ReplicationCallbacks>>,
    leadership: watch::Sender<Leadership>,
}

/// Creates a service on a new single-node cluster. Nothing expires unless the caller runs
/// [`Service::run_leader_tasks`].
pub fn service() -> Arc<Service> {
    serve(&SingleNode::new())
}

/// Creates a service with default options on this node.
pub fn serve(node: &Arc<SingleNode>) -> Arc<Service> {
    serve_with(node, Options::default())
}

/// Creates a service with the given options on this node.
pub fn serve_with(node: &Arc<SingleNode>, options: Options) -> Arc<Service> {
    // Sequential ids keep the tests deterministic.
    let next_id = AtomicU64::new(1);
    let ids = Box::new(move || next_id.fetch_add(1, Ordering::Relaxed).into());
    let service = Service::new(node.clone(), Arc::new(NoopObserver), ids, options);

    let callbacks: Arc<dyn ReplicationCallbacks> = service.clone();
    node.attach(Arc::downgrade(&callbacks));
    service
}

impl SingleNode {
    /// Creates a node with an empty state that is already the leader.
    pub fn new() -> Arc<Self> {
        let leadership = Leadership { leader_id: Some(NODE_ID), term: 1, serving_here: true };
        Arc::new(Self {
            started: Instant::now(),
            started_wall_ms: AtomicU64::new(START_WALL_MS),
            level: AtomicU16::new(LEVEL),
            machine: Mutex::new(Machine::new()),
            applied_index: watch::Sender::new(0),
            visit_count: AtomicU64::new(0),
            commit_delay: Mutex::default(),
            member_ids: Mutex::new(vec![NODE_ID]),
            are_peers_silent: AtomicBool::new(false),
            callbacks: OnceLock::new(),
            leadership: watch::Sender::new(leadership),
        })
    }

    /// Sets the service that receives events. Call it once, before the first proposal.
    pub fn attach(&self, callbacks: Weak<dyn ReplicationCallbacks>) {
        let _ = self.callbacks.set(callbacks);
    }

    /// Advances the wall clock but not the lease clock, as a cluster outage does.
    pub fn advance_wall_clock(&self, ms: u64) {
        self.started_wall_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Writes entries at an older feature level, as an old release did.
    pub fn pin_level(&self, level: u16) {
        self.level.store(level, Ordering::Relaxed);
    }

    /// Sets the members that the status lists. This node has id 1, and the others are unreachable.
    pub fn set_members(&self, ids: &[NodeId]) {
        *self.member_ids.lock().unwrap_or_else(PoisonError::into_inner) = ids.to_vec();
    }

    /// Makes requests to the other members hang instead of fail, as a link that drops packets does.
    pub fn silence_peers(&self) {
        self.are_peers_silent.store(true, Ordering::Relaxed);
    }

    /// Makes each later proposal take this long, as replication does.
    pub fn delay_commits(&self, delay: Duration) {
        *self.commit_delay.lock().unwrap_or_else(PoisonError::into_inner) = delay;
    }

    /// Simulates a change of leadership.
    pub fn set_leadership(&self, leadership: Leadership) {
        self.leadership.send_replace(leadership);
    }

    /// Applies a command immediately. Events are reported under the state machine's lock, which
    /// preserves their order.
    pub fn apply(&self, command: Command) -> Result<Outcome, ProposeError> {
        let mut machine = self.machine();
        let at = self.lease_now();
        let wall_ms = self.wall_ms();
        let level = self.level.load(Ordering::Relaxed);
        let entry = Entry { level, wall_ms, commands: vec![(at, command)] };
        let applied = machine.apply(&entry).map_err(|_| {
            ProposeError::NotApplied("the state machine does not support its own feature level")
        })?;

        if let Some(callbacks) = self.callbacks.get().and_then(Weak::upgrade) {
            callbacks.applied(applied.events, &applied.outcomes);
        }
        self.applied_index.send_modify(|index| *index += 1);

        let outcome = applied.outcomes.into_iter().next();
        outcome.ok_or(ProposeError::Unknown("the command produced no outcome"))
    }

    /// Changes the state outside the log, as a restore does.
    pub fn restore_with(&self, amend: impl FnOnce(&mut Machine)) {
        amend(&mut self.machine());
        self.applied_index.send_modify(|index| *index += 1);
    }

    /// Reads the state machine.
    pub fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.machine())
    }

    /// Returns how often the service has read the state machine, as a measure of its work.
    pub fn visit_count(&self) -> u64 {
        self.visit_count.load(Ordering::Relaxed)
    }

    fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Applies a delayed command if its caller stops waiting, because Raft cannot take a proposal back.
struct ProposalGuard<'a> {
    node: &'a SingleNode,
    command: Option<&'a Command>,
}

impl Drop for ProposalGuard<'_> {
    fn drop(&mut self) {
        if let Some(command) = self.command {
            self.node.propose_detached(command.clone());
        }
    }
}

impl Replicator for SingleNode {
    fn writes_level(&self, level: u16) -> bool {
        level <= self.level.load(Ordering::Relaxed)
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            let delay = *self.commit_delay.lock().unwrap_or_else(PoisonError::into_inner);
            if !delay.is_zero() {
                let mut proposal = ProposalGuard { node: self, command: Some(&command) };
                tokio::time::sleep(delay).await;
                proposal.command.take();
            }
            // Fails if a test has taken the leadership away.
            self.read_barrier().await?;
            self.apply(command)
        })
    }

    fn propose_detached(&self, command: Command) {
        if self.leadership.borrow().serving_here {
            let _ = self.apply(command);
        }
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let leadership = *self.leadership.borrow();
            if leadership.serving_here {
                Ok(())
            } else {
                Err(ProposeError::NotLeader(leadership.leader_id))
            }
        })
    }

    fn transfer_leader(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<TransferResult, ProposeError>> {
        Box::pin(async move {
            match to {
                Some(NODE_ID) => Ok(TransferResult::To(NODE_ID)),
                Some(_) | None => Ok(TransferResult::NoSuchVoter),
            }
        })
    }

    fn backup(&self, applied_index: u64) -> BoxFuture<'_, Result<Backup, ProposeError>> {
        Box::pin(async move {
            // The content is a placeholder that depends on the state. It cannot be restored.
            let state = format!("{:?}", self.machine().totals()).into_bytes();
            let bytes = state.len() as u64;

            let read_at = move |buffer: &mut [u8], offset: u64| {
                let start = usize::try_from(offset).map_err(|_| io::ErrorKind::UnexpectedEof)?;
                let chunk =
                    state.get(start..start + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
                buffer.copy_from_slice(chunk);
                Ok(())
            };
            Ok(Backup { applied_index, bytes, read_at: Box::new(read_at) })
        })
    }

    fn rows_to_back_up(&self) -> u64 {
        0
    }

    fn change_members(
        &self,
        change: MemberChange,
    ) -> BoxFuture<'_, Result<Result<(), MembershipError>, ProposeError>> {
        Box::pin(async move {
            // Returns a different error for each kind of change, so that tests can cover them.
            Ok(match change {
                MemberChange::Add(_) | MemberChange::Move(_) | MemberChange::Promote(NODE_ID) => {
                    Ok(())
                }
                MemberChange::Promote(node_id) | MemberChange::Replace { new: node_id, .. } => {
                    Err(MembershipError::Behind { node_id, entries: Some(7) })
                }
                MemberChange::Remove { force: true, .. } => Err(MembershipError::Busy),
                MemberChange::Remove { .. } => Err(MembershipError::TooFew { left: 0 }),
            })
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn next_apply(&self) -> BoxFuture<'_, ()> {
        let mut applied = self.applied_index.subscribe();
        Box::pin(async move {
            // Never fails: `self` owns the sender.
            let _ = applied.changed().await;
        })
    }

    fn visit_machine(&self, visit: &mut dyn FnMut(&Machine)) {
        self.visit_count.fetch_add(1, Ordering::Relaxed);
        visit(&self.machine());
    }

    fn wall_ms(&self) -> u64 {
        self.started_wall_ms.load(Ordering::Relaxed).saturating_add(self.lease_now().0 / 1000)
    }

    fn lease_now(&self) -> LeaseTime {
        let micros = self.started.elapsed().as_micros();
        LeaseTime(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    fn forward(
        &self,
        _: NodeId,
        _: Option<String>,
        _: RpcRequest,
    ) -> BoxFuture<'_, Result<RpcResponse, ForwardError>> {
        if self.are_peers_silent.load(Ordering::Relaxed) {
            return Box::pin(std::future::pending());
        }
        Box::pin(async move { Err(ForwardError::NotSent("there is no other node".to_owned())) })
    }

    /// Returns the status of a healthy cluster for tests. The addresses and the ids of the cluster
    /// and the instances are placeholders, because this replicator has no network.
    fn status(&self) -> ClusterStatus {
        let leadership = *self.leadership.borrow();
        let ids = self.member_ids.lock().unwrap_or_else(PoisonError::into_inner);
        let members = ids.iter().map(|&id| MemberStatus {
            id,
            api_address: "127.0.0.1:7400".to_owned(),
            peer_address: "127.0.0.1:7401".to_owned(),
            voter: true,
            instance_id: 1,
            lag_entries: Some(0),
        });
        ClusterStatus {
            cluster_id: Some(1),
            node_id: NODE_ID,
            leader_id: leadership.leader_id,
            term: leadership.term,
            applied_index: *self.applied_index.borrow(),
            members: members.collect(),
            quorum_age: Some(Duration::ZERO),
            ..ClusterStatus::default()
        }
    }

    fn staleness(&self) -> Option<Duration> {
        self.leadership.borrow().serving_here.then_some(Duration::ZERO)
    }
}
