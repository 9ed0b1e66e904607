//! Batches client commands into log entries on the leader.
//!
//! Every log entry costs an fsync and a round trip, whatever it carries, so one entry per command
//! would limit throughput. The batcher timestamps each command with the lease clock when it arrives
//! and queues it. If nothing is in flight, a command is proposed immediately, unless it is
//! *deferrable*: a renewal, or an acquire that would only join a wait queue. Otherwise it may wait
//! for other commands to share its entry, but only for a few milliseconds. Between distant nodes,
//! many entries are therefore in flight, and a write still takes one round trip.
//!
//! # Leadership
//!
//! A timestamp is valid only in the leadership that issued it. When a leadership ends, commands
//! that are still queued fail with `ProposeError::NotLeader` and are never proposed under the next
//! one. A queued command was certainly not applied. The outcome of a command in an entry that is in
//! flight is unknown until Raft commits that entry.
//!
//! # Loss of the quorum
//!
//! A leader can lose its quorum and regain it in the same term. Meanwhile, the batcher is
//! *suspended*: it fails all commands, so that clients can retry elsewhere without waiting for their
//! deadlines. That includes the detaches of waiters that disconnect, which nothing retries. The
//! batcher therefore resumes as a new leadership begins, with `DetachAll`.

mod capacity;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_core::command::{Acquire, Command, Entry, Operation};
use oarlock_core::limits::COMMANDS_PER_ENTRY_MAX;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::ProposeError;
use oarlock_service::rpc::alarm::Alarm;
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::{Callback, CommittedLeaderId, Outcomes, Proposal, TypeConfig};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::clock::{self, LeaseClock};
use crate::entry_size::{ENTRY_BYTES_MAX, command_bytes};
use crate::transport::feature_levels;

/// Maximum number of entries in flight. One entry per [`DEFERRAL_INTERVAL`] must fit into the longest
/// round trip that the default timeouts allow, which is 250 ms.
const ENTRIES_IN_FLIGHT_MAX: usize = 64;

/// No entry is proposed while this many bytes are in flight.
const BYTES_IN_FLIGHT_MAX: usize = 3 * ENTRY_BYTES_MAX;

/// With this many entries in flight, the next one always waits for [`DEFERRAL_INTERVAL`]. Either the
/// nodes are far apart, and the wait is a small part of a round trip, or they are short of CPU time.
const EAGER_ENTRIES_MAX: usize = 3;

/// Number of commands that are worth an entry at once, although others are in flight. Each entry
/// costs about 600 us of CPU over all nodes.
const PIPELINED_ENTRY_COMMANDS_MIN: usize = 32;

/// Minimum interval before a smaller entry while others are in flight. Within one zone, a commit is
/// faster than this, and its completion sends the next entry. Across zones, it takes a few times as long.
const PIPELINING_INTERVAL: Duration = Duration::from_millis(2);

/// Number of times the batcher yields before it proposes an entry, so that requests that are
/// already in the socket buffers can join it. Each yield is a system call, so the batcher skips
/// them after an entry with a single command, which suggests that there is only one client.
const GATHER_YIELDS: usize = 4;

/// Minimum interval before an entry that carries only a few deferrable commands.
///
/// A renewal takes effect at its arrival time, so the delay does not shorten the lease. Without it,
/// ten thousand sessions would create an entry per renewal, and the release of a contended lock
/// would wait behind an entry that only adds one more waiter.
const DEFERRAL_INTERVAL: Duration = Duration::from_millis(5);

/// The interface through which the batcher proposes entries. Tests replace Raft with a fake.
pub(crate) trait EntryLog {
    /// Proposes an entry, provided that `leader` is still the current leadership. Returns false and
    /// drops the callback if the log has shut down.
    fn write(
        &self,
        leader: CommittedLeaderId,
        entry: Entry,
        on_result: Callback<ClientWriteResult<TypeConfig>>,
    ) -> impl Future<Output = bool> + Send;
}

impl EntryLog for RaftHandle {
    async fn write(
        &self,
        leader: CommittedLeaderId,
        entry: Entry,
        on_result: Callback<ClientWriteResult<TypeConfig>>,
    ) -> bool {
        // This is openraft's inherent `write`, which takes precedence over the trait method.
        Self::write(self, Proposal::new(entry))
            .with_leader(leader)
            .responder(on_result)
            .await
            .is_ok()
    }
}

/// Returns the number of waiters ahead of an acquire, or `None` if it would be granted now.
type WaitersAhead = Box<dyn Fn(&Acquire) -> Option<usize> + Send + Sync>;

type ReplySender = oneshot::Sender<Result<Outcome, ProposeError>>;
type OutcomeReceiver = oneshot::Receiver<Result<Outcome, ProposeError>>;

/// A timestamped command, its estimated size, and the channel for its outcome.
struct QueuedCommand {
    at: LeaseTime,
    command: Command,
    bytes: usize,
    /// Whether the command can wait for others without delaying a grant or shortening a lease.
    is_deferrable: bool,
    reply: Option<ReplySender>,
}

impl QueuedCommand {
    fn detach_all(at: LeaseTime, reply: Option<ReplySender>) -> Self {
        let command = Command::from(Operation::DetachAll);
        let bytes = command_bytes(&command);
        Self { at, command, bytes, is_deferrable: false, reply }
    }
}

/// What the batcher's task does next.
enum NextEntry {
    /// Propose these commands under this leadership.
    Due(CommittedLeaderId, Vec<QueuedCommand>),
    /// Wait for a notification, or until this delay has passed.
    Wait(Option<Duration>),
}

/// The mutable state of the batcher. The clock and the queue share one mutex, so that timestamps
/// never decrease along the queue.
#[derive(Default)]
struct PendingCommands {
    clock: LeaseClock,
    leader: Option<CommittedLeaderId>,
    /// Whether client commands are accepted. False at the start of a leadership and after a loss of
    /// the quorum, until `DetachAll` is applied.
    is_open: bool,
    items: VecDeque<QueuedCommand>,
    /// Estimated encoded size of `items`.
    bytes: usize,
    in_flight: usize,
    bytes_in_flight: usize,
    last_proposed_at: Option<Instant>,
    /// Feature level of the log. It never decreases during a leadership.
    level: u16,
}

impl PendingCommands {
    /// Returns the time that must pass between the last entry and that of the queued commands. `None`
    /// means that the batcher has to wait for a command, or for an entry in flight to complete.
    fn entry_interval(&self) -> Option<Duration> {
        let is_pipeline_full =
            self.in_flight >= ENTRIES_IN_FLIGHT_MAX || self.bytes_in_flight >= BYTES_IN_FLIGHT_MAX;
        if self.items.is_empty() || is_pipeline_full {
            return None;
        }

        if self.in_flight >= EAGER_ENTRIES_MAX {
            return Some(DEFERRAL_INTERVAL);
        }
        if self.items.len() >= PIPELINED_ENTRY_COMMANDS_MIN {
            return Some(Duration::ZERO);
        }
        if self.items.iter().all(|item| item.is_deferrable) {
            return Some(DEFERRAL_INTERVAL);
        }
        Some(if self.in_flight == 0 { Duration::ZERO } else { PIPELINING_INTERVAL })
    }

    /// Like [`Self::entry_interval`], but returns the part of the interval that is left.
    fn next_entry_after(&self) -> Option<Duration> {
        let interval = self.entry_interval()?;
        let Some(last_proposed_at) = self.last_proposed_at else { return Some(Duration::ZERO) };
        Some(interval.saturating_sub(clock::now().saturating_duration_since(last_proposed_at)))
    }

    /// Raises the log's feature level to the level that all members support, if that is higher.
    /// Returns the resulting level.
    fn raise_level(&mut self, common_level: u16) -> u16 {
        // Level 0 means that the log is new, so there is no upgrade to report.
        let from = self.level;
        if common_level > from && from > 0 {
            tracing::info!(
                from,
                to = common_level,
                "raising the feature level, because all members support the new one"
            );
        }
        self.level = self.level.max(common_level);
        self.level
    }

    fn push(&mut self, item: QueuedCommand) {
        debug_assert!(self.leader.is_some(), "only a leader may queue a command");
        debug_assert!(
            self.items.back().is_none_or(|last| last.at.0 <= item.at.0),
            "timestamps must not decrease along the queue"
        );
        self.bytes += item.bytes;
        self.items.push_back(item);
    }

    /// Stops accepting commands, and fails the queued ones as not applied.
    fn close(&mut self) {
        self.is_open = false;
        self.bytes = 0;
        for item in std::mem::take(&mut self.items) {
            send_reply(item.reply, Err(ProposeError::NotLeader(None)));
        }
    }

    /// Removes as many commands from the front of the queue as fit into one entry.
    fn take_entry(&mut self) -> Vec<QueuedCommand> {
        let mut count = 0;
        let mut bytes = 0;
        for item in self.items.iter().take(COMMANDS_PER_ENTRY_MAX) {
            // The first command is always taken. If it is too large, it gets its own entry.
            if count > 0 && bytes + item.bytes > ENTRY_BYTES_MAX {
                break;
            }
            count += 1;
            bytes += item.bytes;
        }
        debug_assert!(count > 0, "an entry must have a command");

        let taken = self.items.drain(..count).collect();
        self.bytes -= bytes;
        debug_assert_eq!(
            self.bytes,
            self.items.iter().map(|item| item.bytes).sum::<usize>(),
            "the size of the queue must be that of its commands"
        );

        // Keep capacity for the next entry, but release the memory of a burst.
        self.items.shrink_to(COMMANDS_PER_ENTRY_MAX);
        taken
    }
}

/// The leader's queue of commands that have not been proposed yet. It also owns the lease clock.
pub(crate) struct Batcher {
    pending: Mutex<PendingCommands>,
    wake: Notify,
    lease_end: Box<dyn Fn() -> Instant + Send + Sync>,
    common_level: Box<dyn Fn() -> u16 + Send + Sync>,
    wall_ms: fn() -> u64,
    waiters_ahead: WaitersAhead,
    observe: Box<dyn Fn(Duration, usize) + Send + Sync>,
}

impl Batcher {
    /// Creates a batcher that rejects all commands until a leadership begins.
    ///
    /// - `lease_end` returns the end of the leader lease.
    /// - `common_level` returns the feature level that all members support.
    /// - `wall_ms` returns the wall-clock time that entries carry for display.
    /// - `observe` receives the commit latency and the number of commands of each entry.
    pub(crate) fn new(
        clock: LeaseClock,
        lease_end: Box<dyn Fn() -> Instant + Send + Sync>,
        common_level: Box<dyn Fn() -> u16 + Send + Sync>,
        wall_ms: fn() -> u64,
        waiters_ahead: WaitersAhead,
        observe: Box<dyn Fn(Duration, usize) + Send + Sync>,
    ) -> Arc<Self> {
        let pending = Mutex::new(PendingCommands { clock, ..PendingCommands::default() });
        let wake = Notify::new();
        Arc::new(Self { pending, wake, lease_end, common_level, wall_ms, waiters_ahead, observe })
    }

    /// Begins a leadership: starts the lease clock at `base` and proposes `DetachAll`, which marks
    /// the waiters of the previous leader as disconnected.
    ///
    /// The caller waits for the outcome and then calls [`Self::open`]. Other commands are rejected
    /// until then, because a `DetachAll` that followed the attach of a new waiter would detach a
    /// connected client.
    pub(crate) fn begin(
        &self,
        leader: CommittedLeaderId,
        base: LeaseTime,
        level: u16,
    ) -> OutcomeReceiver {
        let (reply, receiver) = oneshot::channel();
        let lease_end = (self.lease_end)();

        let mut pending = lock(&self.pending);
        debug_assert!(pending.items.is_empty(), "proposals of the previous term are still pending");
        pending.leader = Some(leader);
        pending.level = level;
        pending.clock.start(base, clock::now(), lease_end);
        pending.push(QueuedCommand::detach_all(base, Some(reply)));
        drop(pending);

        self.wake.notify_one();
        receiver
    }

    /// Starts to accept client commands, if `leader` is still the current leadership.
    pub(crate) fn open(&self, leader: CommittedLeaderId) {
        let mut pending = lock(&self.pending);
        pending.is_open = pending.leader == Some(leader);
    }

    /// Proposes `DetachAll` if the batcher is suspended and the quorum has returned. As after
    /// [`Self::begin`], the caller waits for the outcome and then calls [`Self::open`].
    pub(crate) fn resume(&self, leader: CommittedLeaderId) -> Option<OutcomeReceiver> {
        if lock(&self.pending).is_open || !self.has_leader_lease() {
            return None;
        }
        let (reply, receiver) = oneshot::channel();
        self.detach_all(leader, Some(reply));
        Some(receiver)
    }

    /// Proposes `DetachAll` during a leadership. One command detaches a limited number of waiters,
    /// so it may be repeated. `reply` receives the outcome of the last one.
    fn detach_all(&self, leader: CommittedLeaderId, reply: Option<ReplySender>) {
        let lease_end = (self.lease_end)();
        let mut pending = lock(&self.pending);

        // The leadership may have ended meanwhile.
        let at = match pending.clock.read(clock::now(), lease_end) {
            Some(at) if pending.leader == Some(leader) => at,
            Some(_) | None => {
                drop(pending);
                send_reply(reply, Err(ProposeError::NotLeader(None)));
                return;
            }
        };

        pending.push(QueuedCommand::detach_all(at, reply));
        drop(pending);
        self.wake.notify_one();
    }

    /// Ends the leadership, stops the lease clock, and fails all queued commands as not applied.
    pub(crate) fn end(&self) {
        let mut pending = lock(&self.pending);
        pending.leader = None;
        pending.clock.stop();
        pending.close();
    }

    /// Suspends the batcher if the leader lease has expired. Without a quorum the entries in flight
    /// do not complete, so the commands behind them would wait indefinitely.
    pub(crate) fn suspend_if_quorum_lost(&self) {
        if !self.has_leader_lease() {
            lock(&self.pending).close();
        }
    }

    fn has_leader_lease(&self) -> bool {
        clock::now() <= (self.lease_end)()
    }

    /// Returns the current lease time, or `None` if this node is not the leader.
    pub(crate) fn lease_now(&self) -> Option<LeaseTime> {
        let lease_end = (self.lease_end)();
        lock(&self.pending).clock.read(clock::now(), lease_end)
    }

    /// Returns whether the queue is at, or within one entry of, its capacity.
    pub(crate) fn is_full(&self) -> bool {
        let pending = lock(&self.pending);
        capacity::is_exceeded(pending.items.len(), pending.bytes.saturating_add(ENTRY_BYTES_MAX))
    }

    /// Returns the highest feature level that all members currently support.
    pub(crate) fn common_level(&self) -> u16 {
        (self.common_level)()
    }

    /// Returns whether the cluster supports commands of this feature level. On a follower, and on a
    /// leader that is stepping down, that is the level of the applied entries.
    ///
    /// This does not raise the level of the log. Until an entry of the higher level is written, a
    /// member may still restart with an older release.
    pub(crate) fn writes_level(&self, level: u16) -> bool {
        if (self.common_level)() >= level {
            return true;
        }

        // A raise that no entry has recorded yet is valid only during its leadership.
        let pending = lock(&self.pending);
        pending.is_open && pending.level >= level
    }

    /// Returns whether the command can wait for others without delaying a grant or shortening a
    /// lease.
    fn is_deferrable(&self, command: &Command) -> bool {
        let acquire = match &command.operation {
            Operation::Acquire(acquire) if acquire.plain_claim().is_some() => acquire,
            Operation::Renew { .. } | Operation::RenewSession { .. } => return true,
            _ => return false,
        };

        match (self.waiters_ahead)(acquire) {
            // The lock is available, so a delay would delay the grant.
            None => false,
            // With several waiters ahead, the request is queued or rejected even if an entry in
            // flight grants the lock to the next waiter.
            Some(2..) => true,
            // An entry in flight may free the lock, which the state machine does not show yet.
            Some(_) => {
                Duration::from_millis(acquire.wait.ms()) > DEFERRAL_INTERVAL
                    && lock(&self.pending).in_flight == 0
            }
        }
    }

    /// Timestamps and queues a command. `reply` receives its outcome. Fails if this node is not the
    /// leader, if the queue is full, or if a member does not support the command's feature level.
    pub(crate) fn submit(
        &self,
        command: Command,
        reply: Option<ReplySender>,
    ) -> Result<(), ProposeError> {
        self.submit_all([(command, reply)])
    }

    /// Like [`Self::submit`], but queues either all commands, in order, or none.
    pub(crate) fn submit_all<C>(&self, commands: C) -> Result<(), ProposeError>
    where
        C: IntoIterator<Item = (Command, Option<ReplySender>)> + AsRef<[C::Item]>,
    {
        // Examine the commands before the mutex is locked, which `is_deferrable` needs too.
        let count = commands.as_ref().len();
        let mut needed_level = feature_levels::FIRST;
        // A single command, which is the common case, needs no allocation.
        let mut sizes = SmallVec::<usize, 1>::with_capacity(count);
        let mut is_limited = false;
        for (command, _) in commands.as_ref() {
            needed_level = needed_level.max(command.level());
            sizes.push(command_bytes(command));
            is_limited |= !capacity::is_exempt(command);
        }
        let total_bytes = sizes.iter().sum();
        // Every release supports the first feature level, so only a newer command depends on the
        // level that all members have in common.
        let is_newer = needed_level > feature_levels::FIRST;
        let common_level = if is_newer { (self.common_level)() } else { feature_levels::FIRST };
        let lease_end = (self.lease_end)();
        let is_deferrable =
            commands.as_ref().iter().all(|(command, _)| self.is_deferrable(command));

        // The lease clock runs only during a leadership, and stops at `lease_end`, the end of the
        // leader lease. The batcher opens a little later, once the previous leader's waiters are
        // detached, and is closed while the quorum is lost.
        let mut pending = lock(&self.pending);
        let at = match pending.clock.read(clock::now(), lease_end) {
            Some(at) if pending.is_open => at,
            Some(_) | None => return Err(ProposeError::NotLeader(None)),
        };

        // Raise the log's level now, not when the entry is written. A member may restart with an
        // older release in between, and must not receive an entry that it cannot decode.
        if is_newer && needed_level > pending.raise_level(common_level) {
            return Err(ProposeError::NotApplied(feature_levels::LEVEL_NOT_RAISED));
        }
        // Rejecting a command is better than queueing it past its deadline. Detaches and clock
        // advances are exempt, because they are bounded in number and free resources.
        if is_limited
            && capacity::is_exceeded(pending.items.len(), pending.bytes.saturating_add(total_bytes))
        {
            return Err(ProposeError::NotApplied(Alarm::LogBehind.detail()));
        }

        let earlier_interval = pending.entry_interval();
        for ((command, reply), bytes) in commands.into_iter().zip(sizes) {
            pending.push(QueuedCommand { at, command, bytes, is_deferrable, reply });
        }
        let interval = pending.entry_interval();
        drop(pending);

        // Otherwise the task already knows when the next entry is due.
        if interval != earlier_interval {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Proposes entries until the log shuts down or the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, log: impl EntryLog) {
        let mut yields = GATHER_YIELDS;
        loop {
            let (leader, items) = match self.take() {
                NextEntry::Due(leader, items) => (leader, items),
                NextEntry::Wait(delay) => {
                    self.wait_for_commands(delay, yields).await;
                    continue;
                }
            };
            yields = if items.len() == 1 { 0 } else { GATHER_YIELDS };

            let bytes = items.iter().map(|item| item.bytes).sum();
            let (commands, replies): (Vec<_>, Vec<_>) =
                items.into_iter().map(|item| ((item.at, item.command), item.reply)).unzip();

            let common_level = (self.common_level)();
            let level = lock(&self.pending).raise_level(common_level);
            let wall_ms = (self.wall_ms)();
            let entry = Entry { level, wall_ms, commands };

            // The loop does not wait for the commit, so that several entries can be in flight.
            let batcher = Arc::clone(&self);
            let inflight =
                InflightEntry { batcher, leader, replies, bytes, proposed_at: clock::now() };
            let callback = Callback::new(move |result| inflight.complete(result));
            if !log.write(leader, entry, callback).await {
                // Dropping the callback has notified the callers of this entry. Fail the queued
                // ones too.
                self.end();
                return;
            }
        }
    }

    /// Waits for a notification, for at most `delay`. If an entry is then due, yields so that more
    /// commands can join it.
    async fn wait_for_commands(&self, delay: Option<Duration>, yields: usize) {
        let notified = self.wake.notified();
        match delay {
            None => notified.await,
            Some(delay) => {
                let _ = tokio::time::timeout(delay, notified).await;
            }
        }

        if lock(&self.pending).next_entry_after() != Some(Duration::ZERO) {
            return;
        }
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    }

    /// Removes the commands of the next entry from the queue, if that entry is due.
    fn take(&self) -> NextEntry {
        let mut pending = lock(&self.pending);
        let Some(leader) = pending.leader else {
            debug_assert!(pending.items.is_empty(), "no command may outlive its leadership");
            debug_assert!(!pending.is_open, "only a leader may accept commands");
            return NextEntry::Wait(None);
        };
        let delay = pending.next_entry_after();
        if delay != Some(Duration::ZERO) {
            return NextEntry::Wait(delay);
        }

        debug_assert!(
            pending
                .items
                .iter()
                .all(|item| item.command.level() <= pending.level.max(feature_levels::FIRST)),
            "the log's feature level must be raised before a command that needs it is proposed"
        );
        let items = pending.take_entry();
        pending.in_flight += 1;
        pending.bytes_in_flight += items.iter().map(|item| item.bytes).sum::<usize>();
        pending.last_proposed_at = Some(clock::now());
        NextEntry::Due(leader, items)
    }
}

/// A proposed entry and the callers that wait for its outcomes. If it is dropped without a result,
/// their channels close, which they report as an unknown outcome.
struct InflightEntry {
    batcher: Arc<Batcher>,
    leader: CommittedLeaderId,
    replies: Vec<Option<ReplySender>>,
    bytes: usize,
    proposed_at: Instant,
}

impl InflightEntry {
    /// Delivers the result of a proposed entry to the callers of its commands.
    fn complete(mut self, result: ClientWriteResult<TypeConfig>) {
        let replies = std::mem::take(&mut self.replies);
        let Outcomes(outcomes) = match result {
            Ok(response) => response.data,
            Err(error) => {
                // Raft rejects entries as soon as the leader lease expires, and a waiter's detach
                // may be among them. Closing suspends the batcher until all waiters are detached
                // again. The check at each heartbeat would miss a shorter outage. An entry of an
                // earlier leadership must not suspend the current one.
                let mut pending = lock(&self.batcher.pending);
                if pending.leader == Some(self.leader) {
                    pending.close();
                }
                drop(pending);

                let error = propose_error(&error);
                for reply in replies {
                    send_reply(reply, Err(error.clone()));
                }
                return;
            }
        };

        // Report the commit latency and the size of the entry to the metrics.
        (self.batcher.observe)(clock::now() - self.proposed_at, outcomes.len());
        assert_eq!(outcomes.len(), replies.len(), "every command must have exactly one outcome");

        for (outcome, reply) in outcomes.into_iter().zip(replies) {
            // A new leader marks the waiters of its predecessor as disconnected, a limited number
            // per command. If some remain, the command is proposed again, and the reply waits.
            if outcome == Outcome::DetachedSome {
                self.batcher.detach_all(self.leader, reply);
            } else {
                send_reply(reply, Ok(outcome));
            }
        }
    }
}

impl Drop for InflightEntry {
    fn drop(&mut self) {
        let mut pending = lock(&self.batcher.pending);
        pending.in_flight -= 1;
        pending.bytes_in_flight -= self.bytes;
        let has_queued_commands = !pending.items.is_empty();
        drop(pending);

        // The queued commands may have waited for this entry to complete.
        if has_queued_commands {
            self.batcher.wake.notify_one();
        }
    }
}

fn send_reply(reply: Option<ReplySender>, result: Result<Outcome, ProposeError>) {
    if let Some(reply) = reply {
        // The caller may have stopped waiting.
        let _ = reply.send(result);
    }
}

fn propose_error(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        // Raft rejected the proposal before appending it.
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader(forward.leader_id),
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::NotApplied("the proposal was rejected because of a membership change")
        }
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("the leader changed before the entry was committed")
        }
    }
}

#[cfg(test)]
mod tests;
