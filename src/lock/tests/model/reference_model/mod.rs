//! A reference model of the lock state machine: a second implementation that is slow but simple.
//!
//! The real state machine uses indexes, counters, heaps and fingerprints, and each of them can get
//! out of step with the data. The model has none. It stores one list of [`Lease`]s, and computes
//! every result by a linear scan: the holders and the queue of a lock, the leases of a session or
//! named holder, the usage of an account. It shares only the public command, outcome and query
//! types with the state machine.
//!
//! The model implements every command at every feature level, because old log entries must replay
//! unchanged. A new rule is added here in the same change as in the state machine. Levels are
//! written as numbers, so that a changed `LEVEL_OF_` constant is detected. The order of the events
//! of one command is replicated behaviour too, so the model takes its steps in the released order.
//! A comment that starts with "As released" marks behaviour that the manual would not predict.
//!
//! The model omits the bounds that take hundreds of leases to reach, such as those of the deadlock
//! search and of skipping frozen waiters. The golden scripts and `blocked_waiters.rs` test those.
//!
//! | module | rules |
//! |---|---|
//! | `request`, `lease` | the one form of all acquire commands, and the leases that it creates |
//! | `decision`, `acquire` | whether a request is granted, queued or rejected; attach and detach |
//! | `queue`, `grant_waiters` | the order of waiters; multi-lock and pool grants; the budget |
//! | `release`, `lock_delay` | the end of a lease; force release; lock-delay and minimum hold |
//! | `holders`, `joins` | named holders: their TTL, what ends with them, and joins |
//! | `holder_duplicates`, `holder_commands` | a second acquire, a renewal and a release by name |
//! | `failure` | failure reports; kept leases and their release by name |
//! | `expiry`, `dedup` | deadlines; request ids and tombstones |
//! | `history`, `archive`, `waits`, `queries` | read-only views |
//! | the others | as named |

mod acquire;
mod archive;
mod builds;
mod deadlock;
mod decision;
mod dedup;
mod edit;
mod expiry;
mod failure;
mod freezes;
mod grant_waiters;
mod hand_over;
mod history;
mod holder_commands;
mod holder_duplicates;
mod holders;
mod joins;
mod lease;
mod lock_delay;
mod queries;
mod queue;
mod quotas;
mod release;
mod request;
mod sessions;
mod system_records;
mod ticks;
mod txn;
mod values;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use oarlock_core::command::{Command, Mode, Operation};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::history::PastGrant;
use oarlock_core::ids::{AccountId, LeaseId, LockName, RecordKey, Revision, Token};
use oarlock_core::limits::Limits;
use oarlock_core::named::HolderId;
use oarlock_core::outcome::{Outcome, Rejection, ValueInfo};
use oarlock_core::past_wait::PastWait;
use oarlock_core::system_records::Record;
use oarlock_core::time::LeaseTime;

use archive::ArchivedLock;
use builds::StoredBuild;
use dedup::Tombstone;
use freezes::PendingThaw;
use grant_waiters::GrantBudget;
pub(crate) use history::history_page;
use holders::NamedHolder;
use lease::Lease;
use lock_delay::Closure;
use request::Request;
use sessions::Session;
use ticks::StoredTick;

type CommandResult = Result<Outcome, Rejection>;

/// The entire state of the reference model.
#[derive(Default)]
pub(crate) struct ReferenceModel {
    limits: Limits,
    level: u16,
    clock: LeaseTime,
    last_token: Token,
    revision: Revision,
    leases: Vec<Lease>,
    locks: BTreeMap<LockName, Lock>,
    sessions: Vec<Session>,
    holders: BTreeMap<HolderId, NamedHolder>,
    thaws: Vec<PendingThaw>,
    /// Chunks of tombstones, oldest first. A chunk is evicted as a whole.
    tombstones_with_request_id: Vec<Vec<Tombstone>>,
    other_tombstones: Vec<Vec<Tombstone>>,
    /// Chunks of ended grants, oldest first.
    history: Vec<Vec<PastGrant>>,
    archive: Vec<ArchivedLock>,
    /// The waits that ended without a grant, oldest first.
    waits: BTreeMap<LockName, Vec<PastWait>>,
    /// System records, in write order.
    records: Vec<(RecordKey, Record)>,
    record_writes: u64,

    // The remaining fields describe the current command.
    wall_ms: u64,
    events: Vec<Event>,
    budget: GrantBudget,
    /// The first lease of a charged command, which gets its account only after the command.
    lease_to_charge: Option<(LeaseId, AccountId)>,
    /// The locks at which the leases of a named holder have changed.
    changed_holders: BTreeSet<(HolderId, LockName)>,
    /// The subset of `changed_holders` in which a held lease has ended.
    vacated_locks: Vec<(HolderId, LockName)>,
    /// Set while a pool request leaves the queues of the locks that it does not need.
    is_ending_spares: bool,
    /// The rules that the command has [reached](Self::reach).
    reached: Vec<&'static str>,
}

/// The state of a lock that cannot be derived from its leases.
#[derive(Default)]
struct Lock {
    revision: Revision,
    last_token: Option<Token>,
    /// The limit of the latest request for permits.
    permit_limit: Option<u32>,
    closure: Option<Closure>,
    /// The time at which grants were deferred to an `Advance`.
    deferred_since: Option<LeaseTime>,
    /// One for each pipeline.
    builds: Vec<StoredBuild>,
    value: Option<Charged<ValueInfo>>,
    tick: Option<Charged<StoredTick>>,
}

/// An item, and the account against whose quota it counts.
struct Charged<T> {
    item: T,
    account: Option<AccountId>,
}

/// Returns the earliest deadline. `None` means no deadline.
fn earliest<const N: usize>(deadlines: [Option<LeaseTime>; N]) -> Option<LeaseTime> {
    deadlines.into_iter().flatten().min()
}

impl ReferenceModel {
    pub(crate) fn new(&limits: &Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Processes due deadlines and then runs the command. Returns its outcome and events.
    pub(crate) fn apply(
        &mut self,
        level: u16,
        wall_ms: u64,
        at: LeaseTime,
        command: &Command,
    ) -> (Outcome, Vec<Event>) {
        self.reached.clear();
        self.set_level(level);
        self.wall_ms = wall_ms;
        self.advance_clock(at, command.operation == Operation::Advance);

        let result = match &command.account {
            Some(account) => self.run_charged(&command.operation, **account),
            None => self.run(&command.operation),
        };
        self.reconcile_holders();

        (result.unwrap_or_else(Outcome::Rejected), std::mem::take(&mut self.events))
    }

    /// Returns the rules that the last command has [reached](Self::reach).
    pub(crate) fn reached_rules(&self) -> &[&'static str] {
        &self.reached
    }

    /// Tells the coverage check that a rule has applied which no outcome or event identifies.
    fn reach(&mut self, rule: &'static str) {
        self.reached.push(rule);
    }

    fn reach_if(&mut self, applies: bool, rule: &'static str) {
        if applies {
            self.reach(rule);
        }
    }

    fn set_level(&mut self, level: u16) {
        // From level 6 on, waiters skip those that a freeze blocks, so all queues need a rescan.
        if self.level < 6 && level >= 6 && self.freeze_leases().next().is_some() {
            self.schedule_thaw("/");
        }
        // From level 10 on, no waiter is blocked by the permit limit of another waiter.
        let mut waiters = self.leases.iter().filter(|lease| !lease.holds());
        if self.level < 10 && level >= 10 && waiters.any(|it| matches!(it.mode, Mode::Permits(_))) {
            self.schedule_thaw("/");
        }
        self.level = level;
        self.evict_surplus_builds();
    }

    fn run(&mut self, operation: &Operation) -> CommandResult {
        match operation {
            Operation::Acquire(acquire) => self.acquire_and_record(&Request::of(acquire)),
            Operation::Advance => Ok(Outcome::Done),
            Operation::Attach { lease_id } => self.resume(*lease_id, true),
            Operation::Detach { lease_id } => Ok(self.detach(*lease_id, u64::MAX)),
            Operation::DetachClosed { lease_id } => Ok(self.detach(*lease_id, 3_000)),
            Operation::DetachAll => Ok(self.detach_all()),
            Operation::Renew { lease_id } => self.renew(*lease_id),
            Operation::Release { lease_id } => self.release(*lease_id),
            Operation::ForceRelease { name, target, reason, lock_delay } => {
                Ok(self.force_release(name, *target, reason, *lock_delay))
            }
            Operation::HandOver(hand_over) => self.hand_over(hand_over),
            Operation::Edit(edit) => self.edit(edit),
            Operation::OpenSession(open) => self.open_session(open),
            Operation::RenewSession { session_id } => self.renew_session(*session_id),
            Operation::CloseSession { session_id } => self.close_session(*session_id),
            Operation::RenewHolder(_) | Operation::ReleaseHolder(_) | Operation::ReleaseKept(_) => {
                self.run_by_name(operation)
            }
            Operation::ReportFailure(report) => self.report_failure(report),
            Operation::KeepOnLoss { lease_id } => self.keep_on_loss(*lease_id),
            Operation::StartTokens => Ok(self.start_tokens()),
            Operation::SetValue { name, lease_id, value } => {
                self.set_value(name, *lease_id, value.as_ref())
            }
            Operation::DeleteValue { name } => self.delete_value(name),
            Operation::Transact(txn) => match &txn.holder {
                Some(holder) => self.transact_as(txn, holder),
                None => self.transact(txn, None),
            },
            Operation::PutRecord { key, value, precondition } => {
                self.put_record(key, value.as_ref(), *precondition)
            }
        }
    }

    fn start_tokens(&mut self) -> Outcome {
        if self.last_token == Token(0) {
            self.reach("raised the tokens");
            self.last_token = Token((self.wall_ms * 1_024).min(self.limits.token_max / 2));
        }
        Outcome::Done
    }

    fn emit(&mut self, kind: EventKind) {
        self.revision = Revision(self.revision.0 + 1);
        self.events.push(Event { revision: self.revision, wall_ms: self.wall_ms, kind });
    }

    /// Emits an event that also becomes the latest change of a lock.
    fn emit_for_lock(&mut self, name: &LockName, kind: EventKind) {
        self.emit(kind);
        self.lock_mut(name).revision = self.revision;
    }

    fn tokens_left(&self) -> usize {
        usize::try_from(self.limits.token_max - self.last_token.0).unwrap_or(usize::MAX)
    }

    fn next_token(&mut self) -> Token {
        assert!(self.tokens_left() > 0, "the caller must check that a token is left");
        self.last_token = Token(self.last_token.0 + 1);
        self.last_token
    }

    fn lock(&self, name: &LockName) -> &Lock {
        static FREE: LazyLock<Lock> = LazyLock::new(Lock::default);
        self.locks.get(name).unwrap_or(&FREE)
    }

    /// Creates the lock if it does not exist.
    fn lock_mut(&mut self, name: &LockName) -> &mut Lock {
        self.locks.entry(name.clone()).or_default()
    }

    /// Removes a lock that has no state. It loses its revision and its last token.
    fn remove_if_idle(&mut self, name: &LockName) {
        let lock = self.lock(name);
        let has_state = self.leases_at(name).next().is_some()
            || lock.closure.is_some()
            || lock.deferred_since.is_some()
            || !lock.builds.is_empty()
            || lock.value.is_some()
            || lock.tick.is_some();
        if !has_state {
            self.locks.remove(name);
        }
    }

    fn find(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.id == id)
    }

    fn lease(&self, id: LeaseId) -> &Lease {
        self.find(id).expect("the lease exists")
    }

    fn lease_mut(&mut self, id: LeaseId) -> &mut Lease {
        self.leases.iter_mut().find(|lease| lease.id == id).expect("the lease exists")
    }

    /// Returns the lease for a command that requires a held one.
    fn held_lease(&self, id: LeaseId) -> Result<&Lease, Rejection> {
        match self.find(id) {
            Some(lease) if lease.holds() => Ok(lease),
            Some(_) => Err(Rejection::LeaseWaiting),
            None => Err(self.lease_gone(id)),
        }
    }

    /// Returns the held and waiting leases of a lock.
    fn leases_at(&self, name: &LockName) -> impl Iterator<Item = &Lease> {
        self.leases.iter().filter(move |lease| lease.name == *name)
    }

    /// Returns the grants of a lock in token order. The lease with the lowest id represents each.
    fn grants_of(&self, name: &LockName) -> Vec<&Lease> {
        let mut held: Vec<&Lease> = self.leases_at(name).filter(|lease| lease.holds()).collect();
        held.sort_by_key(|lease| (lease.token(), lease.id));
        held.dedup_by_key(|lease| lease.token());
        held
    }

    /// Returns the leases that share a grant, in id order.
    fn leases_of_grant(&self, token: Token) -> Vec<LeaseId> {
        let mut ids = ids_of(self.leases.iter().filter(|lease| lease.token() == Some(token)));
        ids.sort_unstable();
        ids
    }
}

fn ids_of<'a>(leases: impl IntoIterator<Item = &'a Lease>) -> Vec<LeaseId> {
    leases.into_iter().map(|lease| lease.id).collect()
}
