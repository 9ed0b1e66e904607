//! The machine: the replicated state, and the only way to change it.
//!
//! `apply` takes one log entry. For each of its commands it moves the lease clock, ends what is
//! due, then runs the command. It is total and deterministic: the same commands give the same
//! outcomes, events and rows on every node, also on a node that started from rows instead of an
//! empty log.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::fmt;

use crate::changes::Changes;
use crate::command::named::HolderId;
use crate::command::{Command, Entry};
use crate::deadlines::{Deadlines, Due};
use crate::event::{Event, EventKind};
use crate::history::EndedGrants;
use crate::holder_table::NamedHolder;
use crate::ids::{LockName, Revision, Token};
use crate::lease::{Lease, LeaseState, More, earlier};
use crate::level::{LEVEL, LEVEL_OF_BOUNDED_STEPS, LEVEL_OF_TURNS};
use crate::limits::{CHUNKS_FORGOTTEN_MAX_AT_LEVEL_5, Limits};
use crate::outcome::{EndReason, Outcome};
use crate::records::Records;
use crate::requests::Memory;
use crate::session_table::Sessions;
use crate::table::Table;
use crate::thaws::Thaws;
use crate::time::LeaseTime;
use crate::usage::Accounts;

pub use crate::thaws::Thaw;

/// The replicated state.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub(crate) limits: Limits,
    pub(crate) clock: LeaseTime,
    /// The highest level of any entry applied.
    pub(crate) level: u16,
    pub(crate) token_last: Token,
    pub(crate) revision: Revision,
    pub(crate) table: Table,
    pub(crate) sessions: Sessions,
    pub(crate) deadlines: Deadlines,
    pub(crate) memory: Memory,
    pub(crate) history: EndedGrants,
    pub(crate) records: Records,
    pub(crate) accounts: Accounts,
    pub(crate) value_count: usize,
    /// Locks that a lock-delay keeps closed.
    pub(crate) closed_count: usize,
    /// Locks that remember a build.
    pub(crate) build_count: usize,
    /// Locks that remember a tick.
    pub(crate) tick_count: usize,
    pub(crate) thaws: Thaws,
    /// The holders and locks whose leases the present command has changed. Empty between commands.
    pub(crate) untended: BTreeSet<(HolderId, LockName)>,
    /// Those of them at which a held lease has ended.
    pub(crate) vacated: BTreeSet<(HolderId, LockName)>,
    pub(crate) changes: Changes,
}

/// What one entry did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// One for each command, in the order of the commands.
    pub outcomes: Vec<Outcome>,
    /// In revision order.
    pub events: Vec<Event>,
}

/// The entry needs newer rules than this build has. The node must halt: if it guessed, its state
/// would differ from that of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownLevel {
    /// The level of the entry.
    pub found: u16,
    /// The newest level that this build knows.
    pub known: u16,
}

impl fmt::Display for UnknownLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a log entry has level {}, this build knows levels 1 to {}: upgrade this node",
            self.found, self.known
        )
    }
}

impl core::error::Error for UnknownLevel {}

/// What the commands of one entry share.
pub(crate) struct ApplyStep {
    /// The behaviour level of the entry. Its commands run by the rules of that level.
    pub(crate) level: u16,
    pub(crate) wall_ms: u64,
    pub(crate) events: Vec<Event>,
    /// How many waiters the present command may still let in.
    pub(crate) room: Room,
}

/// How many waiters one command may still let in.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    left: usize,
    /// Whether the next request fits whatever its size. So every `Advance` makes progress.
    takes_any: bool,
    /// Whether a waiter was put off.
    pub(crate) is_used_up: bool,
}

impl ApplyStep {
    pub(crate) fn new(level: u16, wall_ms: u64) -> Self {
        Self { level, wall_ms, events: Vec::new(), room: Room::UNBOUNDED }
    }
}

impl Room {
    /// Below the level that bounds it.
    pub(crate) const UNBOUNDED: Self =
        Self { left: usize::MAX, takes_any: true, is_used_up: false };

    pub(crate) fn of(command: &Command, limits: &Limits) -> Self {
        let takes_any = matches!(command, Command::Advance);
        let left =
            if takes_any { limits.grants_per_advance_max } else { limits.grants_per_command_max };
        Self { left, takes_any, is_used_up: false }
    }

    /// Takes the room of `waiters` waiters for other work of the command.
    pub(crate) fn reduce(&mut self, waiters: usize) {
        self.left = self.left.saturating_sub(waiters);
    }

    /// Takes room for a request with this number of locks, whether or not it can be granted: to find that out
    /// costs about as much. Returns `false` if there is not enough.
    pub(crate) fn take(&mut self, locks: usize) -> bool {
        let fits = core::mem::take(&mut self.takes_any) || locks <= self.left;
        if fits {
            self.left = self.left.saturating_sub(locks);
        } else {
            self.is_used_up = true;
        }
        fits
    }
}

impl Machine {
    /// The state of a new cluster.
    pub fn new() -> Self {
        Self::default()
    }

    /// A machine with other limits, for tests that cannot reach the real ones.
    pub fn with_limits(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Applies one entry. For each command the clock moves to the command's stamp, never backwards,
    /// then the command runs.
    pub fn apply(&mut self, entry: &Entry) -> Result<Applied, UnknownLevel> {
        if !(1..=LEVEL).contains(&entry.level) {
            return Err(UnknownLevel { found: entry.level, known: LEVEL });
        }
        if entry.level > self.level {
            self.rise_to(entry.level);
        }
        let level = entry.level;
        let mut step = ApplyStep::new(level, entry.wall_ms);
        step.events.reserve_exact(entry.commands.len());
        let mut outcomes = Vec::with_capacity(entry.commands.len());
        for (at, command) in &entry.commands {
            if level >= LEVEL_OF_BOUNDED_STEPS {
                step.room = Room::of(command, &self.limits);
            }
            self.advance(*at, command, &mut step);
            outcomes.push(self.run(command, &mut step));
            if !self.untended.is_empty() {
                self.tend_holders(&mut step);
            }
        }
        Ok(Applied { outcomes, events: step.events })
    }

    /// Brings the state under the rules of the entry's level, once the log has risen to it.
    fn rise_to(&mut self, level: u16) {
        if self.level < LEVEL_OF_TURNS && level >= LEVEL_OF_TURNS && self.table.locks.freezes > 0 {
            // Waiters may pass others from now on, at any lock.
            self.thaw("/");
        }
        self.level = level;
        // Those that waited below level 6 were not counted.
        self.forget_oldest_builds();
    }

    /// The lease clock.
    pub fn now(&self) -> LeaseTime {
        self.clock
    }

    /// The earliest moment at which a lease, a waiter, a session or a lock-delay ends by itself, or
    /// since when waiters that could hold wait for the next advance. It may be in the past if more
    /// was due than one advance may do. Remembered answers do not count: see [`Self::forgets_at`].
    pub fn next_due(&self) -> Option<LeaseTime> {
        let ends = self.deadlines.earliest();
        let put_off = self.deadlines.put_off.first().map(|(since, _)| *since);
        earlier(earlier(ends, put_off), self.thaws.since())
    }

    /// When the next advance can forget remembered answers.
    pub fn forgets_at(&self) -> Option<LeaseTime> {
        self.memory.forgets_at(&self.limits)
    }

    /// Whether the clock still has to move: a deadline is ahead, or remembered answers have to be
    /// forgotten.
    pub fn has_pending(&self) -> bool {
        self.next_due().is_some() || !self.memory.is_empty()
    }

    /// Whether the clock has to move only because locks remember builds, which takes days.
    pub fn awaits_only_builds(&self) -> bool {
        self.deadlines.has_only_builds()
            && self.deadlines.put_off.is_empty()
            && self.thaws.is_empty()
            && self.memory.is_empty()
    }

    /// No token above it was ever granted.
    pub fn token_ceiling(&self) -> Token {
        self.token_last
    }

    /// The revision of the newest event.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    fn run(&mut self, command: &Command, step: &mut ApplyStep) -> Outcome {
        let ruling = match command {
            Command::Advance => Ok(Outcome::Done),
            Command::Acquire(acquire) => self.acquire(&acquire.into(), step),
            Command::AcquireMany(many) => self.acquire(&many.into(), step),
            Command::AcquireAs(asked) => self.acquire(&asked.as_ref().into(), step),
            Command::Attach { lease_id } => self.resume(*lease_id, true, step),
            Command::Detach { lease_id } => Ok(self.detach(*lease_id)),
            Command::DetachAll => Ok(self.detach_all(step)),
            Command::Renew { lease_id } => self.renew(*lease_id, step),
            Command::Release { lease_id } => self.release(*lease_id, step),
            Command::ForceRelease { name, target, reason, lock_delay } => {
                Ok(self.force_release(name, *target, reason, *lock_delay, step))
            }
            Command::OpenSession(open) => self.open_session(open, step),
            Command::RenewSession { session_id } => self.renew_session(*session_id),
            Command::CloseSession { session_id } => self.close_session(*session_id, step),
            Command::SetValue { name, lease_id, value } => {
                self.set_value(name, *lease_id, value.as_ref(), step)
            }
            Command::DeleteValue { name } => self.delete_value(name, step),
            Command::HandOver(hand_over) => self.hand_over(hand_over, None, step),
            Command::PutRecord { key, value, expected } => {
                let limit = self.limits.records_max;
                self.records.put(key, value.as_ref(), *expected, limit, &mut self.changes)
            }
            Command::Transact(transact) => self.transact(transact, None, step),
            Command::AcquireWith(with) => self.acquire_with(with, step),
            Command::HandOverTo(to) => self.hand_over(&to.hand_over, Some(to), step),
            Command::TransactAs(bound) => self.transact_as(bound, step),
            Command::RenewHolder(renew) => self.renew_holder(renew),
            Command::ReleaseHolder(release) => Ok(self.release_holder(release, step)),
            Command::Edit(edit) => self.edit(edit, step),
            Command::HolderRequest(request) => self.holder_request(request, step),
            Command::AcquireOnce(once) => self.acquire_once(once, step),
            Command::Charged(charged) => self.charged(charged, step),
        };
        ruling.unwrap_or_else(Outcome::Rejected)
    }

    /// Moves the clock and ends what is due in (deadline, id) order. The number of ended leases is
    /// bounded, and the bound is much lower before a client's command than before an `Advance`.
    /// What exceeds it stays held and can be renewed. A session ends whole, so it waits if the
    /// remaining budget is too small for it. An `Advance` always ends the first due item, whatever
    /// it costs, and then lets in waiters that earlier steps put off.
    fn advance(&mut self, at: LeaseTime, before: &Command, step: &mut ApplyStep) {
        self.clock = self.clock.max(at);
        let (budget, mut alone) = match before {
            Command::Advance => (self.limits.expiries_per_advance_max, true),
            _ => (self.limits.expiries_per_command_max, false),
        };
        let mut spent = 0_usize;
        while self.deadlines.earliest().is_some_and(|deadline| deadline <= self.clock)
            && let Some((deadline, due)) = self.deadlines.first(&self.table.leases)
        {
            let cost = match &due {
                Due::Lease(lease_id) => self.waiting_group(*lease_id).map_or(1, Vec::len),
                Due::Lock(_) | Due::Build(_) | Due::Tick(_) => 1,
                Due::Session(session_id) => self.session_lease_count(*session_id).max(1),
                Due::Holder(id) => self.table.named.get(id).map_or(1, NamedHolder::len),
            };
            if !alone && spent.saturating_add(cost) > budget {
                break;
            }
            alone = false;
            spent = spent.saturating_add(cost);
            // The deadline is removed first, so that this loop cannot meet it again.
            self.deadlines.remove_first(&self.table.leases, deadline, &due);
            match due {
                Due::Session(session_id) => {
                    self.end_session(session_id, EndReason::SessionExpired, step);
                }
                Due::Lease(lease_id) => {
                    let how = self.table.leases.get(&lease_id).map(|lease| due_reason(lease));
                    if let Some(how) = how {
                        self.end_and_settle(lease_id, how, step);
                    }
                }
                Due::Lock(name) => self.reopen(&name, step),
                Due::Build(name) => self.forget_build(&name),
                Due::Tick(name) => self.expire_tick(&name),
                Due::Holder(id) => self.expire_holder(&id, step),
            }
            spent = spent.saturating_add(self.tend_holders(step));
        }
        let advances = matches!(before, Command::Advance);
        if advances {
            self.let_in_put_off(step);
            self.go_on_thawing(step);
            self.tend_holders(step);
        }
        let chunks = self.limits.chunks_forgotten_per_advance_max;
        let has_time = advances && spent <= budget;
        let chunks = match (step.level >= LEVEL_OF_BOUNDED_STEPS, has_time) {
            (false, _) => chunks,
            (true, true) => chunks.min(CHUNKS_FORGOTTEN_MAX_AT_LEVEL_5),
            // A new request id needs room now.
            (true, false) => usize::from(self.memory.is_full(&self.limits)),
        };
        self.memory.forget(self.clock, chunks, &self.limits, &mut self.changes);
    }

    /// Emits an event under the next revision.
    pub(crate) fn emit(&mut self, kind: EventKind, step: &mut ApplyStep) -> Revision {
        self.revision = Revision(self.revision.0.saturating_add(1));
        step.events.push(Event { revision: self.revision, wall_ms: step.wall_ms, kind });
        self.revision
    }

    /// The next fencing token (P2), or `None` if none is left. No token is given twice.
    pub(crate) fn next_token(&mut self) -> Option<Token> {
        if self.tokens_left() == 0 {
            return None;
        }
        self.token_last = Token(self.token_last.0.saturating_add(1));
        Some(self.token_last)
    }

    pub(crate) fn tokens_left(&self) -> u64 {
        self.limits.token_max.saturating_sub(self.token_last.0)
    }
}

/// Why a lease ends whose deadline has come: the earlier of its two deadlines decides.
fn due_reason(lease: &Lease) -> EndReason {
    match &lease.state {
        LeaseState::Waiting(waiting) => match waiting.grace_until {
            Some(grace_until) if grace_until < waiting.wait_until => EndReason::Abandoned,
            Some(_) | None => EndReason::WaitTimeout,
        },
        LeaseState::Held(_) if lease.more.as_deref() == Some(&More::Placeholder) => {
            EndReason::Released
        }
        LeaseState::Held(held) => match (held.claim_until.as_deref(), held.expires_at) {
            (Some(_), None) => EndReason::Abandoned,
            (Some(claim), Some(expires)) if *claim <= expires => EndReason::Abandoned,
            (Some(_) | None, Some(_)) | (None, None) => EndReason::Expired,
        },
    }
}
