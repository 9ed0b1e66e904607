//! Implements the service's replication port with openraft.
//!
//! ```text
//!  propose -> batcher -> openraft -> log + peers -> apply -> callback of the batcher -> outcome
//!  leadership: openraft's metrics -> this file -> clock and batcher start -> `serving_here`
//! ```
//!
//! A node serves as leader only after the first entry of its leadership (`DetachAll`) is applied:
//! before that its lease clock has no base and stamps nothing.

mod accounts;
mod agreement;
mod beacons;
mod begin;
mod commit_stall;
mod elections;
mod leaders;
mod lookout;
mod members;
mod slow_votes;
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
use oarlock_service::call::{Call, MembersRefusal, NodeId, Reply, Transfer};
use oarlock_service::replicator::{
    Backup, BoxFuture, ClusterStatus, ForwardError, Leadership, MemberChange, ProposeError,
    Replicator,
};
use oarlock_service::stoppage::Stoppage;
use oarlock_storage::mutex::lock;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::state_machine::{MachineHandle, RaftHandle};
use oarlock_storage::types::{CommittedLeaderId, LogId, Vote};
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::vote::RaftLeaderId;
use tokio::sync::{oneshot, watch};

use self::agreement::Verdict;
use self::beacons::Beacons;
use self::commit_stall::StallDetector;
pub(crate) use self::transfer::acknowledged_within;
use crate::batcher::Batcher;
use crate::clock::{self, LeaseClock};
use crate::size::takes_room;
use crate::transport::levels::LEVEL_OF_INCUMBENTS;
use crate::transport::{Beacon, Peers};

/// Pause before a snapshot for a backup is requested again: openraft may be building another one.
const BACKUP_RETRY: Duration = Duration::from_millis(50);

const STOPPING: &str = "this node is stopping";

/// Parts of a [`RaftReplicator`].
pub struct Parts {
    pub raft: RaftHandle,
    pub machine: MachineHandle,
    pub peers: Arc<Peers>,
    /// See `LogStore::is_saving_vote`.
    pub is_saving_vote: watch::Receiver<bool>,
    pub heartbeat_interval: Duration,
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
    /// Whether the disk of this node has no space left but its reserve.
    pub disk_is_low: Box<dyn Fn() -> bool + Send + Sync>,
    /// The wall clock in milliseconds since 1970, for display and for planned freezes.
    pub wall_ms: fn() -> u64,
    /// Receives commit latency and number of commands of each entry.
    pub observe_commit: Box<dyn Fn(Duration, usize) + Send + Sync>,
}

/// Implements [`Replicator`] with openraft.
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
    /// The leadership that was offered to another node.
    offered: watch::Sender<Option<CommittedLeaderId>>,
    beacons: Mutex<Beacons>,
    /// How the states of the members compare.
    verdict: Mutex<Verdict>,
    stall_detector: Mutex<StallDetector>,
    is_saving_vote: watch::Receiver<bool>,
    /// Duration of the latest sync of this node's vote.
    vote_sync_time: Mutex<Duration>,
    disk_is_low: Box<dyn Fn() -> bool + Send + Sync>,
    wall_ms: fn() -> u64,
}

impl RaftReplicator {
    /// Builds the replicator. Nothing runs before [`Self::run`].
    pub fn new(parts: Parts) -> Arc<Self> {
        let node_id = parts.peers.local.node_id;
        let leader_lease = parts.election_timeout_max;
        let alone = Arc::new(AtomicBool::new(false));
        let counts_until = {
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
        let batcher = Batcher::new(lease_clock, counts_until, level, wall_ms, ahead, observe);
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
            offered: watch::Sender::new(None),
            beacons: Mutex::new(Beacons::new(parts.heartbeat_interval, clock::now())),
            verdict: Mutex::default(),
            stall_detector: Mutex::default(),
            is_saving_vote: parts.is_saving_vote,
            vote_sync_time: Mutex::default(),
            disk_is_low: parts.disk_is_low,
        };
        // No peer may connect before this node knows who was removed, and the newest start of each member.
        replicator.publish_members(&mut Revision::default());
        Arc::new(replicator)
    }

    pub fn raft(&self) -> &RaftHandle {
        &self.raft
    }

    /// Stores a beacon of the leader: its clock, quorum and state.
    pub fn receive_beacon(&self, beacon: Beacon) {
        lock(&self.beacons).receive_beacon(beacon, clock::now());
    }

    /// The age of the cluster, as far as this node knows.
    pub fn cluster_age(&self) -> LeaseTime {
        self.lease_now().max(lock(&self.beacons).lease_time())
    }

    /// Runs the batcher, follows leadership and sends beacons until Raft stops, by a shutdown or an
    /// error. Then this node no longer serves, and all waiting commands are answered.
    pub fn run(self: Arc<Self>) -> BoxFuture<()> {
        Box::pin(self.run_all())
    }

    async fn run_all(self: Arc<Self>) {
        let parts = [
            Arc::clone(&self.batcher).run(self.raft.clone()).boxed(),
            self.follow_leadership().boxed(),
            self.stand_in_turn().boxed(),
            self.pause_elections_during_vote_syncs().boxed(),
            self.watch_commits().boxed(),
            self.keep_connected().boxed(),
            self.beat().boxed(),
            self.finish_changes().boxed(),
            self.look_around().boxed(),
            self.keep_comparing().boxed(),
            self.log_leaders().boxed(),
            self.record_starts().boxed(),
            self.report_disk().boxed(),
        ];
        // Polls only the part that was woken. `select!` would poll all of them for each entry.
        FuturesUnordered::from_iter(parts).next().await;
        self.log_end();
        self.batcher.end();
        self.leadership.send_modify(|known| {
            *known = Leadership { leader_id: None, serving_here: false, ..*known };
        });
    }

    /// Advances the lease clock and sends a beacon to the followers at every heartbeat.
    async fn beat(&self) {
        let mut ticks = tokio::time::interval(self.heartbeat_interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            lock(&self.beacons).wake(clock::now());
            self.batcher.refuse_if_cut_off();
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
        let mut offered = self.offered.subscribe();
        let mut served: Option<CommittedLeaderId> = None;
        loop {
            let leads = leads_by(&metrics.borrow_watched().vote, self.node_id);
            let is_offered = leads.is_some() && *offered.borrow_and_update() == leads;
            if served.is_some() && (leads != served || is_offered) {
                self.batcher.end();
                served = None;
            }
            self.publish(served.is_some());
            if let Some(leader) = leads
                && served.is_none()
                && !is_offered
            {
                tokio::select! {
                    () = self.begin(leader) => { served = Some(leader); continue; }
                    changed = metrics.changed() => {
                        self.batcher.end();
                        if changed.is_err() { return; }
                        continue;
                    }
                    _ = offered.changed() => { self.batcher.end(); continue; }
                }
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return; },
                // Never fails: `self` owns the sender.
                _ = offered.changed() => {}
                () = self.offer_for_ever(), if is_offered => {}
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

    /// Why the state must not grow: this leader may not know all holders, or its disk is nearly full.
    fn without_room(&self) -> impl Iterator<Item = Stoppage> {
        let doubt = lock(&self.verdict).is_doubtful.then_some(Stoppage::StatesDiffer);
        doubt.into_iter().chain((self.disk_is_low)().then_some(Stoppage::DiskFull))
    }

    /// Rejects a command that makes the state grow while it must not.
    fn has_room(&self, command: &Command) -> Result<(), ProposeError> {
        let is_known = |id| self.with_machine(|machine| machine.knows_request(id));
        let stoppage = self.without_room().find(|_| takes_room(command, is_known));
        stoppage.map_or(Ok(()), |it| Err(ProposeError::NotDone(it.detail())))
    }

    /// Time since a quorum acknowledged this leader; `None` on a follower. During a commit stall,
    /// heartbeats do not count. Followers get the age in beacons, so no node stays ready.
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

    /// Returns the greatest age of this node's state while it does not lead: that of the newest beacon
    /// whose state it has applied.
    fn beacon_age(&self) -> Option<Duration> {
        let applied = self.applied_index();
        let mut beacons = lock(&self.beacons);
        let (beacon, sent_at) = beacons.reached(applied)?;
        let quorum_age = Duration::from_millis(beacon.quorum_age_ms?);
        Some(quorum_age + clock::now().saturating_duration_since(*sent_at))
    }
}

/// Returns this node's leadership, if `vote` stands for one. Take the vote from the metrics whose
/// change was awaited: openraft's `as_leader` reads metrics that are updated later, so a new leader
/// could miss that it leads.
fn leads_by(vote: &Vote, node_id: NodeId) -> Option<CommittedLeaderId> {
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
        self.has_room(&command)?;
        let (reply, outcome) = oneshot::channel();
        self.batcher.submit(command, Some(reply))?;
        outcome.await.unwrap_or(Err(ProposeError::Unknown(STOPPING)))
    }

    async fn propose_all(&self, commands: Vec<Command>) -> Vec<Result<Outcome, ProposeError>> {
        let mut submitted = Vec::with_capacity(commands.len());
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            outcomes.push(self.has_room(&command).map(|()| {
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
        // If this node does not lead, the next leader detaches all waiters anyway.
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

    async fn transfer_leader(&self, to: Option<NodeId>) -> Result<Transfer, ProposeError> {
        self.transfer(to, "a caller asked for it").await
    }

    fn expect_at(&self, member: NodeId, peer_address: &str) {
        self.peers.expect_at(member, peer_address);
    }

    async fn change_members(
        &self,
        change: MemberChange,
    ) -> Result<Result<(), MembersRefusal>, ProposeError> {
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
            // openraft ignores the request while it builds another snapshot, so repeat it.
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

    fn with_machine<T>(&self, look: impl FnOnce(&Machine) -> T) -> T {
        self.machine.with(look)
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
        call: Call,
    ) -> Result<Reply, ForwardError> {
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
        // This one may wait for the log.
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
                lock(&self.verdict).different.iter().copied().collect()
            } else {
                Vec::new()
            },
            conflicting,
            stalled_recently,
            view_hangs: self.machine.view_hangs(),
            level,
        }
    }

    fn stoppages(&self) -> Vec<Stoppage> {
        let mut stoppages: Vec<Stoppage> = self.without_room().collect();
        let is_stalled = self.is_commit_stalled();
        // Older members cannot decode `CommitStalled`.
        if is_stalled && self.peers.local.levels.in_use() >= LEVEL_OF_INCUMBENTS {
            stoppages.push(Stoppage::CommitStalled);
        } else if is_stalled || self.batcher.is_full() {
            stoppages.push(Stoppage::LogBehind);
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
