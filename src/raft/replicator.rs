//! Implements the service's [`Replicator`] trait with openraft.
//!
//! ```text
//! propose -> batcher -> openraft -> log + peers -> apply -> batcher's callback -> outcome
//! openraft's metrics -> follow_leadership -> lease clock and batcher start -> `serving_here`
//! ```
//!
//! Winning an election is not enough to serve clients. The new leader first waits until its blank
//! entry is applied, which gives the lease clock its base, and then commits `DetachAll`
//! (`leader_init`). Only then does it publish `Leadership::serving_here`.
//!
//! [`RaftReplicator::run`] drives the batcher and the background loops, which are in submodules:
//!
//! - `elections` campaigns as soon as the lease of a lost leader expires, and `slow_votes` keeps
//!   slow disks from causing endless elections.
//! - `commit_stall` detects a leader that exchanges heartbeats but cannot commit.
//! - `transfer` transfers leadership, and `membership` adds, promotes and removes members.
//! - `staleness` bounds the age of a follower's state, from the leader's periodic status message
//!   (the *beacon*).
//! - `hash_check` compares the state hashes of the members.
//! - `incarnations` records the data with which peers detect a reverted or cloned disk.
//! - `tick` does per-heartbeat housekeeping, and `leader_change_logging` logs leader changes.

mod commit_stall;
mod elections;
mod hash_check;
mod incarnations;
mod leader_change_logging;
mod leader_init;
mod membership;
mod slow_votes;
mod staleness;
mod tick;
mod transfer;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use oarlock_core::command::{Acquire, Command};
use oarlock_core::ids::Revision;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::{LeaseTime, ms};
use oarlock_service::replicator::{
    Backup, BoxFuture, ClusterStatus, ForwardError, Leadership, MemberChange, ProposeError,
    Replicator,
};
use oarlock_service::rpc::alarm::Alarm;
use oarlock_service::rpc::messages::{
    MembershipError, NodeId, RpcRequest, RpcResponse, TransferResult,
};
use oarlock_storage::mutex::lock;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::types::{CommittedLeaderId, LogId, Vote};
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::vote::RaftLeaderId;
use tokio::sync::{oneshot, watch};

use self::commit_stall::StallDetector;
use self::elections::ElectionBlocks;
use self::hash_check::HashCheckResult;
use self::staleness::StalenessTracker;
pub(crate) use self::transfer::acknowledged_within;
use crate::batcher::Batcher;
use crate::clock::{self, LeaseClock};
use crate::entry_size::needs_disk_space;
use crate::transport::feature_levels::LEVEL_OF_INCUMBENTS;
use crate::transport::{Beacon, Peers};

/// Interval between snapshot requests for a backup. openraft may be building another snapshot.
const BACKUP_RETRY: Duration = Duration::from_millis(50);

const STOPPING: &str = "this node is stopping";

/// The components and settings from which a [`RaftReplicator`] is built.
pub struct ReplicatorParams {
    pub raft: RaftHandle,
    pub machine: MachineHandle,
    pub peers: Arc<Peers>,
    /// See `LogStore::is_saving_vote`.
    pub is_saving_vote: watch::Receiver<bool>,
    pub heartbeat_interval: Duration,
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
    /// Returns whether this node's disk is full except for its reserve.
    pub disk_is_low: Box<dyn Fn() -> bool + Send + Sync>,
    /// Returns the wall-clock time in Unix milliseconds, for display and for scheduled freezes.
    pub wall_ms: fn() -> u64,
    /// Receives the commit latency and the number of commands of each entry.
    pub observe_commit: Box<dyn Fn(Duration, usize) + Send + Sync>,
}

/// The production implementation of [`Replicator`], through which the lock service proposes
/// commands and reads the replicated state. It is built on openraft.
pub struct RaftReplicator {
    raft: RaftHandle,
    machine: MachineHandle,
    peers: Arc<Peers>,
    node_id: NodeId,
    heartbeat_interval: Duration,
    leader_lease: Duration,
    batcher: Arc<Batcher>,
    leadership: watch::Sender<Leadership>,
    alone: Arc<AtomicBool>,
    /// The leadership that is being transferred. This node no longer serves under it.
    transferring: watch::Sender<Option<CommittedLeaderId>>,
    staleness_tracker: Mutex<StalenessTracker>,
    /// Result of the latest comparison of state hashes.
    hash_check: Mutex<HashCheckResult>,
    stall_detector: Mutex<StallDetector>,
    is_saving_vote: watch::Receiver<bool>,
    election_blocks: Mutex<ElectionBlocks>,
    /// Duration of the latest sync of this node's vote, up to `slow_votes::DISK_WAIT_MAX`.
    vote_sync_time: Mutex<Duration>,
    disk_is_low: Box<dyn Fn() -> bool + Send + Sync>,
    wall_ms: fn() -> u64,
}

impl RaftReplicator {
    /// Builds the replicator. Nothing runs before [`Self::run`].
    pub fn new(parts: ReplicatorParams) -> Arc<Self> {
        let node_id = parts.peers.local.node_id;
        let leader_lease = parts.election_timeout_max;
        let alone = Arc::new(AtomicBool::new(false));
        let lease_end = {
            let raft = parts.raft.clone();
            let alone = Arc::clone(&alone);
            let metrics = raft.data_metrics();
            Box::new(move || {
                if alone.load(Ordering::Acquire) {
                    return clock::now() + leader_lease;
                }
                let acked = metrics.borrow_watched().last_quorum_acked;
                acked.map_or_else(clock::now, |acked| {
                    clock::now() - clock::age_of(acked.into_inner()) + leader_lease
                })
            })
        };
        let lease_clock = LeaseClock::new(parts.election_timeout_min);
        let level = {
            let raft = parts.raft.clone();
            let peers = Arc::clone(&parts.peers);
            Box::new(move || {
                peers.local.levels.to_write(|| {
                    let here = acknowledged_within(&raft, leader_lease);
                    let watched = raft.server_metrics();
                    let metrics = watched.borrow_watched();
                    let members = metrics.membership_config.nodes().map(|(id, _)| *id);
                    let others = members.filter(|id| *id != node_id);
                    others.map(|id| here.contains(&id).then_some(id)).collect()
                })
            })
        };
        let wall_ms = parts.wall_ms;
        let observe = parts.observe_commit;
        let machine = parts.machine.clone();
        let ahead = Box::new(move |acquire: &Acquire| machine.with(|it| it.waiters_ahead(acquire)));
        let batcher = Batcher::new(lease_clock, lease_end, level, wall_ms, ahead, observe);
        let replicator = Self {
            raft: parts.raft,
            wall_ms,
            machine: parts.machine,
            peers: parts.peers,
            node_id,
            heartbeat_interval: parts.heartbeat_interval,
            leader_lease,
            batcher,
            leadership: watch::Sender::new(Leadership::default()),
            alone,
            transferring: watch::Sender::new(None),
            staleness_tracker: Mutex::new(StalenessTracker::new(
                parts.heartbeat_interval,
                clock::now(),
            )),
            hash_check: Mutex::default(),
            stall_detector: Mutex::default(),
            is_saving_vote: parts.is_saving_vote,
            election_blocks: Mutex::default(),
            vote_sync_time: Mutex::default(),
            disk_is_low: parts.disk_is_low,
        };
        // The transport needs the removed members and the recorded incarnations before any peer
        // connects.
        replicator.publish_members(&mut Revision::default());
        Arc::new(replicator)
    }

    pub fn raft(&self) -> &RaftHandle {
        &self.raft
    }

    /// Records a status message from the leader, which bounds the age of this node's state.
    pub fn receive_beacon(&self, beacon: Beacon) {
        lock(&self.staleness_tracker).receive_beacon(beacon, clock::now());
    }

    /// Returns the latest lease time that this node has seen, which approximates the cluster's age.
    pub fn cluster_age(&self) -> LeaseTime {
        self.lease_now().max(lock(&self.staleness_tracker).lease_time())
    }

    /// Runs the batcher and all background loops until Raft shuts down or fails. Then the node
    /// stops serving, and all queued commands fail.
    pub fn run(self: Arc<Self>) -> BoxFuture<()> {
        Box::pin(self.run_all())
    }

    async fn run_all(self: Arc<Self>) {
        let parts = [
            Arc::clone(&self.batcher).run(self.raft.clone()).boxed(),
            self.follow_leadership().boxed(),
            self.campaign_after_leader_loss().boxed(),
            self.pause_elections_during_vote_syncs().boxed(),
            self.watch_commits().boxed(),
            self.keep_connected().boxed(),
            self.send_beacons().boxed(),
            self.finish_joint_changes().boxed(),
            self.run_ticks().boxed(),
            self.check_hashes_periodically().boxed(),
            self.log_leaders().boxed(),
            self.record_incarnations().boxed(),
            self.report_disk().boxed(),
        ];
        // `FuturesUnordered` polls only the future that was woken. `select!` would poll all of them
        // for each entry.
        FuturesUnordered::from_iter(parts).next().await;
        self.log_end();
        self.batcher.end();
        self.leadership.send_modify(|known| {
            *known = Leadership { leader_id: None, serving_here: false, ..*known };
        });
    }

    /// At every heartbeat, advances the lease clock and sends a beacon to the followers.
    async fn send_beacons(&self) {
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            lock(&self.staleness_tracker).wake(clock::now());
            self.batcher.reject_if_quorum_lost();
            if let Some(lease_time) = self.batcher.lease_now() {
                let leadership = *self.leadership.borrow();
                let beacon = Beacon {
                    leader_id: self.node_id,
                    term: leadership.term,
                    quorum_age_ms: self.quorum_age().map(ms),
                    lease_time,
                    applied_index: self.applied_index(),
                };
                self.peers.broadcast_beacon(&beacon);
                self.receive_beacon(beacon);
            }
        }
    }

    async fn follow_leadership(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut transferring = self.transferring.subscribe();
        let mut served: Option<CommittedLeaderId> = None;
        loop {
            let leads = own_leader_id(&metrics.borrow_watched().vote, self.node_id);
            let is_transferring = leads.is_some() && *transferring.borrow_and_update() == leads;
            if served.is_some() && (leads != served || is_transferring) {
                self.batcher.end();
                served = None;
            }
            self.publish(served.is_some());
            if let Some(leader) = leads
                && served.is_none()
                && !is_transferring
            {
                tokio::select! {
                    () = self.begin(leader) => { served = Some(leader); continue; }
                    changed = metrics.changed() => {
                        self.batcher.end();
                        if changed.is_err() { return; }
                        continue;
                    }
                    _ = transferring.changed() => { self.batcher.end(); continue; }
                }
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return; },
                // Never fails: `self` owns the sender.
                _ = transferring.changed() => {}
            }
        }
    }

    /// Publishes the leader to the service and the members to the transport.
    fn publish(&self, serving_here: bool) {
        let metrics = self.raft.server_metrics();
        let now = {
            let metrics = metrics.borrow_watched();
            self.peers.set_members(metrics.membership_config.nodes().map(|(id, node)| (*id, node)));
            let mut voters = metrics.membership_config.voter_ids();
            let alone = voters.next() == Some(self.node_id) && voters.next().is_none();
            self.alone.store(alone, Ordering::Release);
            Leadership {
                leader_id: metrics.current_leader,
                term: metrics.vote.leader_id().term,
                serving_here,
            }
        };
        self.leadership.send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    /// Returns the alarms that forbid the state to grow: this leader's state has diverged from the
    /// quorum, so it may be missing holders, or its disk is nearly full.
    fn growth_alarms(&self) -> impl Iterator<Item = Alarm> {
        let doubt = lock(&self.hash_check).lacks_quorum.then_some(Alarm::StatesDiffer);
        doubt.into_iter().chain((self.disk_is_low)().then_some(Alarm::DiskFull))
    }

    /// Rejects a command that would grow the state while an alarm forbids that.
    fn check_may_grow(&self, command: &Command) -> Result<(), ProposeError> {
        let is_known = |id| self.with_machine(|machine| machine.is_duplicate_request(id));
        let stoppage = self.growth_alarms().find(|_| needs_disk_space(command, is_known));
        stoppage.map_or(Ok(()), |it| Err(ProposeError::NotDone(it.detail())))
    }

    /// Returns the time since a quorum acknowledged this leader, or `None` on a follower.
    ///
    /// During a commit stall, acknowledged heartbeats are ignored. Followers receive the age in
    /// beacons, so all nodes become unready.
    fn quorum_age(&self) -> Option<Duration> {
        if !self.leadership.borrow().serving_here {
            return None;
        }
        if self.alone.load(Ordering::Acquire) {
            return Some(Duration::ZERO);
        }
        let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked?;
        let stalled_for = lock(&self.stall_detector).stalled_for();
        Some(clock::age_of(acked.into_inner()).max(stalled_for.unwrap_or_default()))
    }

    fn applied_index(&self) -> u64 {
        self.machine.with_position(|_, at| at.last_log_id.map_or(0, |id| id.index))
    }

    /// Returns an upper bound of the age of a follower's state, based on the latest beacon whose
    /// applied index this node has reached.
    fn beacon_age(&self) -> Option<Duration> {
        let applied = self.applied_index();
        let mut staleness_tracker = lock(&self.staleness_tracker);
        let (beacon, sent_at) = staleness_tracker.reached(applied)?;
        let quorum_age = Duration::from_millis(beacon.quorum_age_ms?);
        Some(quorum_age + clock::now().saturating_duration_since(*sent_at))
    }
}

/// Returns the leader id if `vote` makes `node_id` the leader.
///
/// Pass the vote from the same metrics channel whose change was awaited. openraft's `as_leader`
/// reads metrics that are updated later, so a new leader could miss its own election.
fn own_leader_id(vote: &Vote, node_id: NodeId) -> Option<CommittedLeaderId> {
    let leader = vote.leader_id();
    let leads = vote.is_committed() && *leader.node_id() == node_id;
    leads.then(|| leader.to_committed())
}

fn as_backup(file: SnapshotFile) -> Backup {
    let applied_index = file.meta().last_log_id.map_or(0, |id| id.index);
    let bytes = file.bytes();
    Backup { applied_index, bytes, read_at: Box::new(move |buffer, at| file.read_at(buffer, at)) }
}

impl Replicator for RaftReplicator {
    async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.check_may_grow(&command)?;
        let (reply, outcome) = oneshot::channel();
        self.batcher.submit(command, Some(reply))?;
        outcome.await.unwrap_or(Err(ProposeError::Unknown(STOPPING)))
    }

    async fn propose_all(&self, commands: Vec<Command>) -> Vec<Result<Outcome, ProposeError>> {
        let mut submitted = Vec::with_capacity(commands.len());
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            outcomes.push(self.check_may_grow(&command).map(|()| {
                let (reply, outcome) = oneshot::channel();
                submitted.push((command, Some(reply)));
                outcome
            }));
        }
        let is_submitted = self.batcher.submit_all(submitted);
        let mut results = Vec::with_capacity(outcomes.len());
        for outcome in outcomes {
            results.push(match (outcome, &is_submitted) {
                (Err(error), _) => Err(error),
                (Ok(_), Err(error)) => Err(error.clone()),
                (Ok(outcome), Ok(())) => {
                    outcome.await.unwrap_or(Err(ProposeError::Unknown(STOPPING)))
                }
            });
        }
        results
    }

    fn writes_level(&self, level: u16) -> bool {
        self.batcher.writes_level(level)
    }

    fn propose_detached(&self, command: Command) {
        // If this node is not the leader, the next leader detaches all waiters anyway.
        let _ = self.batcher.submit(command, None);
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader(forward.leader_id.filter(|&id| id != self.node_id)))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ProposeError::NotLeader(None))
            }
            Err(RaftError::Fatal(_)) => Err(ProposeError::NotDone(STOPPING)),
        }
    }

    async fn transfer_leader(&self, to: Option<NodeId>) -> Result<TransferResult, ProposeError> {
        self.transfer(to, "requested by a client").await
    }

    fn expect_at(&self, member: NodeId, peer_address: &str) {
        self.peers.expect_at(member, peer_address);
    }

    async fn change_members(
        &self,
        change: MemberChange,
    ) -> Result<Result<(), MembershipError>, ProposeError> {
        self.change(change).await
    }

    async fn backup(&self, applied_index: u64) -> Result<Backup, ProposeError> {
        let stopping = || ProposeError::NotDone(STOPPING);
        let reached = |id: Option<LogId>| id.is_some_and(|id| id.index >= applied_index);
        let mut applied = self.machine.applied();
        applied.wait_for(|id| reached(*id)).await.map_err(|_| stopping())?;
        let snapshots = self.machine.snapshots();
        let newest = || snapshots.current().filter(|file| reached(file.meta().last_log_id));
        let _hurry_guard = self.machine.await_snapshot();
        loop {
            if let Some(file) = newest() {
                return Ok(as_backup(file));
            }
            // openraft ignores the request while it is building another snapshot, so retry.
            self.raft.trigger().snapshot().await.map_err(|_| stopping())?;
            tokio::time::sleep(BACKUP_RETRY).await;
        }
    }

    fn rows_to_back_up(&self) -> u64 {
        self.machine.rows_to_snapshot()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        self.machine.with(read)
    }

    fn wall_ms(&self) -> u64 {
        (self.wall_ms)()
    }

    fn lease_now(&self) -> LeaseTime {
        self.batcher.lease_now().unwrap_or_else(|| self.machine.with(Machine::now))
    }

    async fn forward(
        &self,
        to: NodeId,
        by: Option<String>,
        call: RpcRequest,
    ) -> Result<RpcResponse, ForwardError> {
        self.peers.forward(to, by, call).await
    }

    fn status(&self) -> ClusterStatus {
        let leadership = *self.leadership.borrow();
        let members = self.members();
        let applied_index = self.applied_index();
        // Call this before the metrics are borrowed below. It borrows them too, and a second borrow
        // deadlocks while openraft waits to write them.
        let quorum_age = self.staleness();
        let answering = Some(if leadership.serving_here {
            acknowledged_within(&self.raft, self.leader_lease)
        } else {
            self.peers.connected()
        });
        let stalled_recently = lock(&self.stall_detector).stalled_recently();
        let conflicting = self.peers.local.admission.conflicting_peers();
        // Read this before the borrow as well: it may wait for the log.
        let cluster_id = self.peers.local.identity().map(|identity| identity.cluster_id);
        let level = self.peers.local.levels.status(self.node_id, members.iter().map(|it| it.id));
        let watched = self.raft.data_metrics();
        let data = watched.borrow_watched();
        ClusterStatus {
            cluster_id,
            node_id: self.node_id,
            leader_id: leadership.leader_id,
            term: leadership.term,
            last_log_index: data.last_log.as_ref().map_or(0, |id| id.index),
            applied_index,
            snapshot_index: data.snapshot.as_ref().map_or(0, |id| id.index),
            members,
            quorum_age,
            answering,
            different: if leadership.serving_here {
                lock(&self.hash_check).different.iter().copied().collect()
            } else {
                Vec::new()
            },
            conflicting,
            stalled_recently,
            view_hangs: self.machine.view_hangs(),
            level,
        }
    }

    fn alarms(&self) -> Vec<Alarm> {
        let mut stoppages: Vec<Alarm> = self.growth_alarms().collect();
        let is_stalled = self.is_commit_stalled();
        // Older members cannot decode `CommitStalled`.
        if is_stalled && self.peers.local.levels.in_use() >= LEVEL_OF_INCUMBENTS {
            stoppages.push(Alarm::CommitStalled);
        } else if is_stalled || self.batcher.is_full() {
            stoppages.push(Alarm::LogBehind);
        }
        stoppages
    }

    fn is_commit_stalled(&self) -> bool {
        lock(&self.stall_detector).stalled_for().is_some()
    }

    fn state_sums(&self) -> Vec<(u64, u64)> {
        self.machine.sums()
    }

    fn staleness(&self) -> Option<Duration> {
        self.quorum_age().or_else(|| self.beacon_age())
    }
}

#[cfg(test)]
pub(crate) mod tests;
