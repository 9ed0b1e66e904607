//! Turns many commands into few log entries.
//!
//! A command is stamped with lease time when it arrives, and queued. Commands that arrive while
//! entries are in flight share the next one. When nothing is in flight only patient commands wait, for
//! a few milliseconds after an entry: renewals, and requests for a lock that others wait for.
//!
//! Stamps belong to one leadership: commands that are still queued when it ends are answered *not done*
//! and never proposed under the next one. Queued commands are also answered *not done* when the leader
//! loses touch with a majority, so that callers need not wait for their deadlines.

mod room;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_core::command::{Acquire, Chargeable, Command, Entry};
use oarlock_core::limits::COMMANDS_PER_ENTRY_MAX;
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::ProposeError;
use oarlock_service::stoppage::Stoppage;
use oarlock_storage::mutex::lock;
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::{Callback, CommittedLeaderId, Outcomes, Proposal, TypeConfig};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::clock::{self, LeaseClock};
use crate::size::{ENTRY_BYTES_MAX, command_bytes};
use crate::transport::levels;

/// Maximum number of entries in flight. With one the disk would idle while the followers' responses
/// travel.
const ENTRIES_IN_FLIGHT_MAX: usize = 3;

/// Fewest commands in an entry that is sent while others are in flight. Each entry costs about 600
/// us of CPU over all nodes, whatever it carries, so small ones would cost more than the overlap
/// gains.
const FURTHER_ENTRY_COMMANDS_MIN: usize = 32;

/// How often the batcher yields to other tasks before it sends an entry, so that requests that have
/// already arrived join it. Each yield is a system call, so none follows an entry of one command: its client is alone.
const GATHER_TURNS: usize = 4;

/// Shortest time between an entry and the next if that carries only a few patient commands. A renewal
/// counts from its arrival, so a lease loses nothing. Without this pause ten thousand sessions would make
/// an entry of each renewal, and the release of a busy lock would wait behind an entry with one more waiter.
const PATIENT_APART: Duration = Duration::from_millis(5);

/// The log to which the batcher writes.
pub(crate) trait EntryLog {
    /// Proposes an entry, under the leadership `leader` only. Returns false, and drops the
    /// callback, once the log accepts no more entries.
    fn write(
        &self,
        leader: CommittedLeaderId,
        entry: Entry,
        landed: Callback<ClientWriteResult<TypeConfig>>,
    ) -> impl Future<Output = bool> + Send;
}

impl EntryLog for RaftHandle {
    async fn write(
        &self,
        leader: CommittedLeaderId,
        entry: Entry,
        landed: Callback<ClientWriteResult<TypeConfig>>,
    ) -> bool {
        Self::write(self, Proposal(entry.into()))
            .with_leader(leader)
            .responder(landed)
            .await
            .is_ok()
    }
}

/// Returns the number of waiters before a request that would not get its lock now.
type WaitersAhead = Box<dyn Fn(&Acquire) -> Option<usize> + Send + Sync>;

type ReplySender = oneshot::Sender<Result<Outcome, ProposeError>>;

struct Item {
    at: LeaseTime,
    command: Command,
    bytes: usize,
    /// Nothing ends sooner if it has an entry of its own.
    is_patient: bool,
    reply: Option<ReplySender>,
}

#[derive(Default)]
struct Inbox {
    clock: LeaseClock,
    leader: Option<CommittedLeaderId>,
    /// Whether the leadership's first command is applied, so that others may follow.
    open: bool,
    items: VecDeque<Item>,
    /// Encoded size of all items.
    bytes: usize,
    in_flight: usize,
    /// When the last entry was sent.
    flown_at: Option<Instant>,
    /// Level of the log, which never falls during a leadership.
    level: u16,
}

impl Inbox {
    /// Returns how long the queued commands wait before they are sent as an entry, or `None` if
    /// they wait for something other than time.
    fn next_entry_after(&self) -> Option<Duration> {
        let many = self.items.len() >= FURTHER_ENTRY_COMMANDS_MIN;
        match self.in_flight {
            0 if self.items.is_empty() => None,
            0 if many || !self.items.iter().all(|item| item.is_patient) => Some(Duration::ZERO),
            0 => Some(self.flown_at.map_or(Duration::ZERO, |at| {
                PATIENT_APART.saturating_sub(clock::now().saturating_duration_since(at))
            })),
            ENTRIES_IN_FLIGHT_MAX.. => None,
            _ => many.then_some(Duration::ZERO),
        }
    }

    /// Raises the log's level to what all members know, if that is higher, and returns it.
    fn rise(&mut self, known_to_all: u16) -> u16 {
        let from = self.level;
        if known_to_all > from && from > 0 {
            tracing::info!(
                from,
                to = known_to_all,
                "all members know a higher level: the log rises"
            );
        }
        self.level = self.level.max(known_to_all);
        self.level
    }

    fn push(&mut self, item: Item) {
        self.bytes += item.bytes;
        self.items.push_back(item);
    }

    /// Takes the commands of the next entry from the front of the queue, within the limits of an
    /// entry.
    fn take_entry(&mut self) -> Vec<Item> {
        let mut bytes = 0;
        let fits = |item: &&Item| {
            bytes += item.bytes;
            bytes <= ENTRY_BYTES_MAX
        };
        let count = self.items.iter().take(COMMANDS_PER_ENTRY_MAX).take_while(fits).count().max(1);
        let taken: Vec<Item> = self.items.drain(..count.min(self.items.len())).collect();
        self.bytes -= taken.iter().map(|item| item.bytes).sum::<usize>();
        // Keeps memory for the next entry, but not for a burst.
        self.items.shrink_to(COMMANDS_PER_ENTRY_MAX);
        taken
    }
}

/// The queue in front of the log.
pub(crate) struct Batcher {
    inbox: Mutex<Inbox>,
    wake: Notify,
    counts_until: Box<dyn Fn() -> Instant + Send + Sync>,
    level: Box<dyn Fn() -> u16 + Send + Sync>,
    wall_ms: fn() -> u64,
    ahead: WaitersAhead,
    observe: Box<dyn Fn(Duration, usize) + Send + Sync>,
}

impl Batcher {
    /// `counts_until` returns the end of the leader lease, `level` the level that all members know,
    /// and `wall_ms` the time that entries carry for display. `observe` receives the commit latency and the
    /// number of commands of each entry.
    pub(crate) fn new(
        clock: LeaseClock,
        counts_until: Box<dyn Fn() -> Instant + Send + Sync>,
        level: Box<dyn Fn() -> u16 + Send + Sync>,
        wall_ms: fn() -> u64,
        ahead: WaitersAhead,
        observe: Box<dyn Fn(Duration, usize) + Send + Sync>,
    ) -> Arc<Self> {
        let inbox = Mutex::new(Inbox { clock, ..Inbox::default() });
        let wake = Notify::new();
        Arc::new(Self { inbox, wake, counts_until, level, wall_ms, ahead, observe })
    }

    /// Begins a leadership: starts the clock at `base`, sets the log's `level`, and proposes
    /// `DetachAll` alone. The caller waits for its outcome and then calls [`Self::open`]; other
    /// commands are rejected until then. A detach that came after a new waiter's attach would cut
    /// off a connected client.
    pub(crate) fn begin(
        &self,
        leader: CommittedLeaderId,
        base: LeaseTime,
        level: u16,
    ) -> oneshot::Receiver<Result<Outcome, ProposeError>> {
        let (reply, reply_rx) = oneshot::channel();
        let until = (self.counts_until)();
        let mut inbox = lock(&self.inbox);
        debug_assert!(inbox.items.is_empty(), "the former leadership was ended");
        inbox.leader = Some(leader);
        inbox.level = level;
        inbox.clock.start(base, clock::now(), until);
        let command = Command::DetachAll;
        let reply = Some(reply);
        let bytes = command_bytes(&command);
        inbox.push(Item { at: base, command, bytes, is_patient: false, reply });
        drop(inbox);
        self.wake.notify_one();
        reply_rx
    }

    /// Accepts commands from now on: the first command of `leader` is applied.
    pub(crate) fn open(&self, leader: CommittedLeaderId) {
        let mut inbox = lock(&self.inbox);
        inbox.open = inbox.leader == Some(leader);
    }

    /// Proposes another `DetachAll` after one that left waiters attached. `reply` receives the
    /// outcome of the last one.
    fn detach_others(&self, leader: CommittedLeaderId, reply: Option<ReplySender>) {
        let until = (self.counts_until)();
        let mut inbox = lock(&self.inbox);
        let now = inbox.clock.read(clock::now(), until);
        let Some(at) = (if inbox.leader == Some(leader) { now } else { None }) else {
            drop(inbox);
            return send_reply(reply, Err(ProposeError::NotLeader(None)));
        };
        let command = Command::DetachAll;
        let bytes = command_bytes(&command);
        inbox.push(Item { at, command, bytes, is_patient: false, reply });
        drop(inbox);
        self.wake.notify_one();
    }

    /// Ends a leadership and answers all queued commands *not done*.
    pub(crate) fn end(&self) {
        let mut inbox = lock(&self.inbox);
        inbox.leader = None;
        inbox.open = false;
        inbox.clock.stop();
        inbox.bytes = 0;
        let dropped = std::mem::take(&mut inbox.items);
        drop(inbox);
        for item in dropped {
            send_reply(item.reply, Err(ProposeError::NotLeader(None)));
        }
    }

    /// Answers queued commands *not done* once the leader has lost touch with a majority, because
    /// entries in flight may stay there as long as that lasts. Commands without a waiting caller
    /// stay queued.
    pub(crate) fn refuse_if_cut_off(&self) {
        if clock::now() <= (self.counts_until)() {
            return;
        }
        let mut inbox = lock(&self.inbox);
        let waiting = std::mem::take(&mut inbox.items);
        let (refused, kept): (VecDeque<_>, VecDeque<_>) =
            waiting.into_iter().partition(|item| item.reply.is_some());
        inbox.bytes = kept.iter().map(|item| item.bytes).sum();
        inbox.items = kept;
        drop(inbox);
        for item in refused {
            send_reply(item.reply, Err(ProposeError::NotLeader(None)));
        }
    }

    /// Returns lease time now, or `None` while this node does not lead.
    pub(crate) fn lease_now(&self) -> Option<LeaseTime> {
        let until = (self.counts_until)();
        lock(&self.inbox).clock.read(clock::now(), until)
    }

    /// Whether commands are rejected, because too many wait.
    pub(crate) fn is_full(&self) -> bool {
        let inbox = lock(&self.inbox);
        room::is_lacking(inbox.items.len(), inbox.bytes.saturating_add(ENTRY_BYTES_MAX))
    }

    /// The highest level that every member can read now.
    pub(crate) fn known_to_all(&self) -> u16 {
        (self.level)()
    }

    /// Whether every member can read commands of this level now. Does not raise the level of the log:
    /// only an entry does, because a member may come back with an older build until there is one.
    pub(crate) fn writes_level(&self, level: u16) -> bool {
        let known_to_all = (self.level)();
        let inbox = lock(&self.inbox);
        inbox.open && inbox.level.max(known_to_all) >= level
    }

    /// Whether nothing ends sooner if the command gets an entry of its own.
    fn is_patient(&self, command: &Command) -> bool {
        let acquire = if let Command::Acquire(acquire) = command {
            acquire
        } else if let Command::Charged(charged) = command
            && let Chargeable::Acquire(acquire) = &charged.request
        {
            acquire
        } else {
            return matches!(command, Command::Renew { .. } | Command::RenewSession { .. });
        };
        match (self.ahead)(acquire) {
            None => false,
            // The request is queued or refused also if an entry in flight hands the lock over.
            Some(2..) => true,
            // While an entry is in flight, the state does not show who holds the lock after it.
            Some(_) => {
                Duration::from_millis(acquire.wait.ms()) > PATIENT_APART
                    && lock(&self.inbox).in_flight == 0
            }
        }
    }

    /// Stamps and queues a command. `reply` receives its outcome. Rejects a command that not every
    /// member can read.
    pub(crate) fn submit(
        &self,
        command: Command,
        reply: Option<ReplySender>,
    ) -> Result<(), ProposeError> {
        self.submit_all([(command, reply)])
    }

    /// Stamps and queues commands that enter the log in this order: all of them, or none.
    pub(crate) fn submit_all<C>(&self, commands: C) -> Result<(), ProposeError>
    where
        C: IntoIterator<Item = (Command, Option<ReplySender>)> + AsRef<[C::Item]>,
    {
        let all = || commands.as_ref().iter().map(|(command, _)| command);
        let needed = all().map(Command::level).max().unwrap_or(levels::FIRST);
        let known_to_all = if needed > levels::FIRST { (self.level)() } else { levels::FIRST };
        let until = (self.counts_until)();
        let count = commands.as_ref().len();
        let bytes: usize = all().map(command_bytes).sum();
        // Detaches are bounded by the calls that wait here, and a lost one would keep a dead
        // waiter. There is one advance at a time, and without it no space becomes free.
        let is_bounded =
            all().any(|command| !matches!(command, Command::Detach { .. } | Command::Advance));
        let is_patient = all().all(|command| self.is_patient(command));
        let mut inbox = lock(&self.inbox);
        let at = match inbox.clock.read(clock::now(), until) {
            Some(at) if inbox.open => at,
            Some(_) | None => return Err(ProposeError::NotLeader(None)),
        };
        // Raise the log's level now, not when the entry is written: a member may come back with an
        // older build in between, and must not receive an entry that it cannot read.
        if needed > levels::FIRST && needed > inbox.rise(known_to_all) {
            return Err(ProposeError::NotDone(levels::NOT_RISEN));
        }
        if is_bounded && room::is_lacking(inbox.items.len(), inbox.bytes.saturating_add(bytes)) {
            return Err(ProposeError::NotDone(Stoppage::LogBehind.detail()));
        }
        for (command, reply) in commands {
            let bytes = if count == 1 { bytes } else { command_bytes(&command) };
            inbox.push(Item { at, command, bytes, is_patient, reply });
        }
        let after = inbox.next_entry_after();
        let is_first = inbox.items.len() == count;
        drop(inbox);
        if after.is_some_and(|after| after.is_zero() || is_first) {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Writes entries until the log accepts no more, or until the caller drops this future.
    pub(crate) async fn run(self: Arc<Self>, log: impl EntryLog) {
        let mut turns = GATHER_TURNS;
        loop {
            let (leader, items) = match self.take() {
                Ok(taken) => taken,
                Err(within) => {
                    self.woken(within, turns).await;
                    continue;
                }
            };
            turns = if items.len() == 1 { 0 } else { GATHER_TURNS };
            let (commands, replies): (Vec<_>, Vec<_>) =
                items.into_iter().map(|item| ((item.at, item.command), item.reply)).unzip();
            let known_to_all = (self.level)();
            let level = lock(&self.inbox).rise(known_to_all);
            let wall_ms = (self.wall_ms)();
            let entry = Entry { level, wall_ms, commands };
            let flight =
                Flight { batcher: Arc::clone(&self), leader, replies, since: clock::now() };
            let callback = Callback::new(move |result| flight.land(result));
            if !log.write(leader, entry, callback).await {
                // The dropped callback answers the callers in this entry; this answers those still
                // queued.
                self.end();
                return;
            }
        }
    }

    /// Sleeps until a wake-up, at most for `within`, and then yields so that more commands arrive.
    async fn woken(&self, within: Option<Duration>, turns: usize) {
        let notified = self.wake.notified();
        match within {
            None => notified.await,
            Some(within) => {
                let _ = tokio::time::timeout(within, notified).await;
            }
        }
        for _ in 0..turns {
            tokio::task::yield_now().await;
        }
    }

    /// Takes the next entry. If there is none, returns how long to wait, or `None` to wait for a
    /// wake-up.
    fn take(&self) -> Result<(CommittedLeaderId, Vec<Item>), Option<Duration>> {
        let mut inbox = lock(&self.inbox);
        let leader = inbox.leader.ok_or(None)?;
        match inbox.next_entry_after() {
            Some(Duration::ZERO) => {}
            later => return Err(later),
        }
        inbox.in_flight += 1;
        inbox.flown_at = Some(clock::now());
        Ok((leader, inbox.take_entry()))
    }
}

/// An entry in flight, with the callers that wait for it. If it is dropped without a result, they
/// learn that the outcome is unknown.
struct Flight {
    batcher: Arc<Batcher>,
    leader: CommittedLeaderId,
    replies: Vec<Option<ReplySender>>,
    since: Instant,
}

impl Flight {
    fn land(mut self, result: ClientWriteResult<TypeConfig>) {
        let replies = std::mem::take(&mut self.replies);
        match result {
            Ok(response) => {
                let Outcomes(outcomes) = response.data;
                (self.batcher.observe)(clock::now() - self.since, outcomes.len());
                assert_eq!(outcomes.len(), replies.len(), "one outcome per command");
                for (outcome, reply) in outcomes.into_iter().zip(replies) {
                    if outcome == Outcome::DetachedSome {
                        self.batcher.detach_others(self.leader, reply);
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

impl Drop for Flight {
    fn drop(&mut self) {
        let mut inbox = lock(&self.batcher.inbox);
        inbox.in_flight -= 1;
        let is_awaited = !inbox.items.is_empty();
        drop(inbox);
        if is_awaited {
            self.batcher.wake.notify_one();
        }
    }
}

fn send_reply(reply: Option<ReplySender>, result: Result<Outcome, ProposeError>) {
    if let Some(reply) = reply {
        // The caller may be gone.
        let _ = reply.send(result);
    }
}

fn propose_error(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        // Rejected at the proposal: nothing was appended.
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader(forward.leader_id),
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
            ProposeError::NotDone("the membership refused the proposal")
        }
        ClientWriteError::LogEntryDiscarded(_) => {
            ProposeError::Unknown("the leader changed while the entry was in flight")
        }
    }
}

#[cfg(test)]
mod tests;
