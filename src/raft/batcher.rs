//! Batches client commands into log entries on the leader.
//!
//! Every log entry costs an fsync and a round trip, whatever it carries, so one entry per command
//! would limit throughput. The batcher timestamps each command with the lease clock when it arrives
//! and queues it. Commands that arrive while entries are in flight share the next entry. If nothing
//! is in flight, a command is proposed immediately, unless it is *deferrable*: a renewal, or an
//! acquire that would only join a wait queue. Those may wait a few milliseconds for other commands.
//!
//! # Leadership
//!
//! A timestamp is valid only in the leadership that issued it. When a leadership ends, commands
//! that are still queued fail with `ProposeError::NotLeader` and are never proposed under the next
//! one. They also fail when the leader loses its quorum, so that clients can retry elsewhere
//! without waiting for their deadlines. A queued command was certainly not applied. The outcome of
//! a command in an entry that is in flight is unknown until Raft commits that entry.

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
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::clock::{self, LeaseClock};
use crate::entry_size::{ENTRY_BYTES_MAX, command_bytes};
use crate::transport::feature_levels;

/// Maximum number of entries in flight. With only one, the leader's disk would be idle while it
/// waits for the followers' responses.
const ENTRIES_IN_FLIGHT_MAX: usize = 3;

/// Minimum number of commands in an entry that is proposed while others are in flight. Each entry
/// costs about 600 us of CPU over all nodes, so a smaller one would cost more than pipelining
/// gains.
const PIPELINED_ENTRY_COMMANDS_MIN: usize = 32;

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

/// A timestamped command, its estimated size, and the channel for its outcome.
struct QueuedCommand {
    at: LeaseTime,
    command: Command,
    bytes: usize,
    /// Whether the command can wait for others without delaying a grant or shortening a lease.
    is_deferrable: bool,
    reply: Option<ReplySender>,
}

/// The mutable state of the batcher. The clock and the queue share one mutex, so that timestamps
/// never decrease along the queue.
#[derive(Default)]
struct PendingCommands {
    clock: LeaseClock,
    leader: Option<CommittedLeaderId>,
    /// Whether client commands are accepted. False until the leadership's `DetachAll` is applied.
    open: bool,
    items: VecDeque<QueuedCommand>,
    /// Estimated encoded size of `items`.
    bytes: usize,
    in_flight: usize,
    last_proposed_at: Option<Instant>,
    /// Feature level of the log. It never decreases during a leadership.
    level: u16,
}

impl PendingCommands {
    /// Returns the delay until the queued commands are proposed. `None` means that the batcher has
    /// to wait for more commands or for an entry in flight to complete.
    fn next_entry_after(&self) -> Option<Duration> {
        let many = self.items.len() >= PIPELINED_ENTRY_COMMANDS_MIN;
        match self.in_flight {
            0 if self.items.is_empty() => None,
            0 if many || !self.items.iter().all(|item| item.is_deferrable) => Some(Duration::ZERO),
            0 => Some(self.last_proposed_at.map_or(Duration::ZERO, |at| {
                DEFERRAL_INTERVAL.saturating_sub(clock::now().saturating_duration_since(at))
            })),
            ENTRIES_IN_FLIGHT_MAX.. => None,
            _ => many.then_some(Duration::ZERO),
        }
    }

    /// Raises the log's feature level to the level that all members support, if that is higher.
    /// Returns the resulting level.
    fn raise_level(&mut self, common_level: u16) -> u16 {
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
        self.bytes += item.bytes;
        self.items.push_back(item);
    }

    /// Removes as many commands from the front of the queue as fit into one entry.
    fn take_entry(&mut self) -> Vec<QueuedCommand> {
        let mut bytes = 0;
        let fits = |item: &&QueuedCommand| {
            bytes += item.bytes;
            bytes <= ENTRY_BYTES_MAX
        };
        let count = self.items.iter().take(COMMANDS_PER_ENTRY_MAX).take_while(fits).count().max(1);
        let taken: Vec<QueuedCommand> = self.items.drain(..count.min(self.items.len())).collect();
        self.bytes -= taken.iter().map(|item| item.bytes).sum::<usize>();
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
    level: Box<dyn Fn() -> u16 + Send + Sync>,
    wall_ms: fn() -> u64,
    ahead: WaitersAhead,
    observe: Box<dyn Fn(Duration, usize) + Send + Sync>,
}

impl Batcher {
    /// Creates a batcher that rejects all commands until a leadership begins.
    ///
    /// - `lease_end` returns the end of the leader lease.
    /// - `level` returns the feature level that all members support.
    /// - `wall_ms` returns the wall-clock time that entries carry for display.
    /// - `observe` receives the commit latency and the number of commands of each entry.
    pub(crate) fn new(
        clock: LeaseClock,
        lease_end: Box<dyn Fn() -> Instant + Send + Sync>,
        level: Box<dyn Fn() -> u16 + Send + Sync>,
        wall_ms: fn() -> u64,
        ahead: WaitersAhead,
        observe: Box<dyn Fn(Duration, usize) + Send + Sync>,
    ) -> Arc<Self> {
        let pending = Mutex::new(PendingCommands { clock, ..PendingCommands::default() });
        let wake = Notify::new();
        Arc::new(Self { pending, wake, lease_end, level, wall_ms, ahead, observe })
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
    ) -> oneshot::Receiver<Result<Outcome, ProposeError>> {
        let (reply, reply_rx) = oneshot::channel();
        let until = (self.lease_end)();
        let mut pending = lock(&self.pending);
        debug_assert!(pending.items.is_empty(), "proposals of the previous term are still pending");
        pending.leader = Some(leader);
        pending.level = level;
        pending.clock.start(base, clock::now(), until);
        let command = Command::from(Operation::DetachAll);
        let reply = Some(reply);
        let bytes = command_bytes(&command);
        pending.push(QueuedCommand { at: base, command, bytes, is_deferrable: false, reply });
        drop(pending);
        self.wake.notify_one();
        reply_rx
    }

    /// Starts to accept client commands, if `leader` is still the current leadership.
    pub(crate) fn open(&self, leader: CommittedLeaderId) {
        let mut pending = lock(&self.pending);
        pending.open = pending.leader == Some(leader);
    }

    /// Proposes another `DetachAll`, because the previous one detached only some of the waiters.
    /// `reply` receives the outcome of the last one.
    fn continue_detaching(&self, leader: CommittedLeaderId, reply: Option<ReplySender>) {
        let until = (self.lease_end)();
        let mut pending = lock(&self.pending);
        let now = pending.clock.read(clock::now(), until);
        let Some(at) = (if pending.leader == Some(leader) { now } else { None }) else {
            drop(pending);
            return send_reply(reply, Err(ProposeError::NotLeader(None)));
        };
        let command = Command::from(Operation::DetachAll);
        let bytes = command_bytes(&command);
        pending.push(QueuedCommand { at, command, bytes, is_deferrable: false, reply });
        drop(pending);
        self.wake.notify_one();
    }

    /// Ends the leadership, stops the lease clock, and fails all queued commands as not applied.
    pub(crate) fn end(&self) {
        let mut pending = lock(&self.pending);
        pending.leader = None;
        pending.open = false;
        pending.clock.stop();
        pending.bytes = 0;
        let dropped = std::mem::take(&mut pending.items);
        drop(pending);
        for item in dropped {
            send_reply(item.reply, Err(ProposeError::NotLeader(None)));
        }
    }

    /// Fails the queued commands as not applied if the leader lease has expired.
    ///
    /// Without a quorum the entries in flight do not complete, so the commands behind them would
    /// wait indefinitely. Commands that have no waiting caller stay queued, because nothing would
    /// retry them.
    pub(crate) fn reject_if_quorum_lost(&self) {
        if clock::now() <= (self.lease_end)() {
            return;
        }
        let mut pending = lock(&self.pending);
        let waiting = std::mem::take(&mut pending.items);
        let (rejected, kept): (VecDeque<_>, VecDeque<_>) =
            waiting.into_iter().partition(|item| item.reply.is_some());
        pending.bytes = kept.iter().map(|item| item.bytes).sum();
        pending.items = kept;
        drop(pending);
        for item in rejected {
            send_reply(item.reply, Err(ProposeError::NotLeader(None)));
        }
    }

    /// Returns the current lease time, or `None` if this node is not the leader.
    pub(crate) fn lease_now(&self) -> Option<LeaseTime> {
        let until = (self.lease_end)();
        lock(&self.pending).clock.read(clock::now(), until)
    }

    /// Returns whether the queue is at, or within one entry of, its capacity.
    pub(crate) fn is_full(&self) -> bool {
        let pending = lock(&self.pending);
        capacity::is_exceeded(pending.items.len(), pending.bytes.saturating_add(ENTRY_BYTES_MAX))
    }

    /// Returns the highest feature level that all members currently support.
    pub(crate) fn common_level(&self) -> u16 {
        (self.level)()
    }

    /// Returns whether the cluster supports commands of this feature level. On a follower, and on a
    /// leader that is stepping down, that is the level of the applied entries.
    ///
    /// This does not raise the level of the log. Until an entry of the higher level is written, a
    /// member may still restart with an older release.
    pub(crate) fn writes_level(&self, level: u16) -> bool {
        let common_level = (self.level)();
        let pending = lock(&self.pending);

        // A raise that no entry has recorded yet is valid only during its leadership.
        common_level >= level || (pending.open && pending.level >= level)
    }

    /// Returns whether the command can wait for others without delaying a grant or shortening a
    /// lease.
    fn is_deferrable(&self, command: &Command) -> bool {
        let acquire = match &command.operation {
            Operation::Acquire(acquire) if acquire.plain_claim().is_some() => acquire,
            Operation::Renew { .. } | Operation::RenewSession { .. } => return true,
            _ => return false,
        };
        match (self.ahead)(acquire) {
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
        let all = || commands.as_ref().iter().map(|(command, _)| command);
        let needed = all().map(Command::level).max().unwrap_or(feature_levels::FIRST);
        let common_level =
            if needed > feature_levels::FIRST { (self.level)() } else { feature_levels::FIRST };
        let until = (self.lease_end)();
        let count = commands.as_ref().len();
        let bytes: usize = all().map(command_bytes).sum();
        // Two commands are exempt from the capacity limit. The number of `Detach` commands is
        // bounded by the waiting requests, and dropping one would leave a dead waiter in a queue.
        // There is only one `Advance` at a time, and it is needed to free space.
        let is_bounded = all().any(|command| {
            !matches!(command.operation, Operation::Detach { .. } | Operation::Advance)
        });
        let is_deferrable = all().all(|command| self.is_deferrable(command));
        let mut pending = lock(&self.pending);
        let at = match pending.clock.read(clock::now(), until) {
            Some(at) if pending.open => at,
            Some(_) | None => return Err(ProposeError::NotLeader(None)),
        };
        // Raise the log's level now, not when the entry is written. A member may restart with an
        // older release in between, and must not receive an entry that it cannot decode.
        if needed > feature_levels::FIRST && needed > pending.raise_level(common_level) {
            return Err(ProposeError::NotDone(feature_levels::LEVEL_NOT_RAISED));
        }
        if is_bounded
            && capacity::is_exceeded(pending.items.len(), pending.bytes.saturating_add(bytes))
        {
            return Err(ProposeError::NotDone(Alarm::LogBehind.detail()));
        }
        for (command, reply) in commands {
            let bytes = if count == 1 { bytes } else { command_bytes(&command) };
            pending.push(QueuedCommand { at, command, bytes, is_deferrable, reply });
        }
        let after = pending.next_entry_after();
        let is_first = pending.items.len() == count;
        drop(pending);
        if after.is_some_and(|after| after.is_zero() || is_first) {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Proposes entries until the log shuts down or the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, log: impl EntryLog) {
        let mut yields = GATHER_YIELDS;
        loop {
            let (leader, items) = match self.take() {
                Ok(taken) => taken,
                Err(within) => {
                    self.wait_for_commands(within, yields).await;
                    continue;
                }
            };
            yields = if items.len() == 1 { 0 } else { GATHER_YIELDS };
            let (commands, replies): (Vec<_>, Vec<_>) =
                items.into_iter().map(|item| ((item.at, item.command), item.reply)).unzip();
            let common_level = (self.level)();
            let level = lock(&self.pending).raise_level(common_level);
            let wall_ms = (self.wall_ms)();
            let entry = Entry { level, wall_ms, commands };
            let inflight =
                InflightEntry { batcher: Arc::clone(&self), leader, replies, since: clock::now() };
            let callback = Callback::new(move |result| inflight.complete(result));
            if !log.write(leader, entry, callback).await {
                // Dropping the callback has notified the callers of this entry. Fail the queued
                // ones too.
                self.end();
                return;
            }
        }
    }

    /// Waits for a notification, for at most `within`, and then yields so that more commands
    /// arrive.
    async fn wait_for_commands(&self, within: Option<Duration>, yields: usize) {
        let notified = self.wake.notified();
        match within {
            None => notified.await,
            Some(within) => {
                let _ = tokio::time::timeout(within, notified).await;
            }
        }
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    }

    /// Removes the commands of the next entry from the queue. If no entry is due, the error is the
    /// time to wait, or `None` to wait for a notification.
    fn take(&self) -> Result<(CommittedLeaderId, Vec<QueuedCommand>), Option<Duration>> {
        let mut pending = lock(&self.pending);
        let leader = pending.leader.ok_or(None)?;
        match pending.next_entry_after() {
            Some(Duration::ZERO) => {}
            later => return Err(later),
        }
        pending.in_flight += 1;
        pending.last_proposed_at = Some(clock::now());
        Ok((leader, pending.take_entry()))
    }
}

/// A proposed entry and the callers that wait for its outcomes. If it is dropped without a result,
/// their channels close, which they report as an unknown outcome.
struct InflightEntry {
    batcher: Arc<Batcher>,
    leader: CommittedLeaderId,
    replies: Vec<Option<ReplySender>>,
    since: Instant,
}

impl InflightEntry {
    fn complete(mut self, result: ClientWriteResult<TypeConfig>) {
        let replies = std::mem::take(&mut self.replies);
        match result {
            Ok(response) => {
                let Outcomes(outcomes) = response.data;
                (self.batcher.observe)(clock::now() - self.since, outcomes.len());
                assert_eq!(
                    outcomes.len(),
                    replies.len(),
                    "every command must have exactly one outcome"
                );
                for (outcome, reply) in outcomes.into_iter().zip(replies) {
                    if outcome == Outcome::DetachedSome {
                        self.batcher.continue_detaching(self.leader, reply);
                    } else {
                        send_reply(reply, Ok(outcome));
                    }
                }
            }
            Err(error) => {
                let error = propose_error(&error);
                for reply in replies {
                    send_reply(reply, Err(error.clone()));
                }
            }
        }
    }
}

impl Drop for InflightEntry {
    fn drop(&mut self) {
        let mut pending = lock(&self.batcher.pending);
        pending.in_flight -= 1;
        let is_awaited = !pending.items.is_empty();
        drop(pending);
        if is_awaited {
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
            ProposeError::NotDone("the proposal was rejected because of a membership change")
        }
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("the leader changed before the entry was committed")
        }
    }
}

#[cfg(test)]
mod tests;
