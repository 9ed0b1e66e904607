//! The lock state machine: the replicated state and the only way to change it.
//!
//! [`Machine::apply`] takes one committed log entry. For each command in the entry it advances the
//! lease clock to the command's timestamp, expires whatever has passed its deadline, and then runs
//! the command. The same log produces the same outcomes, events and rows on every node, including a
//! node that started from a snapshot.
//!
//! A node serves no client while it applies a command, so the work per command is bounded. Expiries
//! and grants beyond the budget are left to [`Operation::Advance`], which the leader proposes
//! whenever [`Machine::next_due`] has passed.
//!
//! # Rules and operations
//!
//! One change of the state touches several structures. Closing a lock, for example, sets a field,
//! adds a deadline, counts the lock, charges an account and marks a row as dirty. A forgotten step
//! may show only after a restart. The fields of [`Machine`] are therefore private to this module:
//!
//! - The *rules* in `rules/` decide what happens. They read the state through the accessors in
//!   `machine/access.rs`, and cannot write a field.
//! - The *operations* in the other files of `machine/` carry out one change each, and keep all
//!   counters, indexes, accounts and dirty rows consistent with it.
//!
//! This file defines the state, advances its clock and dispatches commands to the rules.

mod access;
mod accounts;
mod leases;
mod lifetimes;
mod lock_data;
mod locks;
mod records;
mod rows;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::fmt;

use crate::must_exist::MustExist;
use crate::state::deadlines::{DeadlineKind, Deadlines};
use crate::state::dedup::DedupTable;
use crate::state::dirty_rows::DirtyRows;
use crate::state::history::{EndedGrants, EndedWaits};
use crate::state::lease::{Lease, LeaseState, earlier};
use crate::state::named_holder_table::NamedHolder;
use crate::state::overview_index::LazyOverviewIndex;
use crate::state::quota_usage::Accounts;
use crate::state::session_table::Sessions;
use crate::state::system_records::SystemRecords;
use crate::state::tables::Tables;
use crate::state::thaw_queue::ThawQueue;
use crate::state::tombstone::RequestEffect;
use crate::types::command::named::HolderId;
use crate::types::command::{Command, Entry, Operation};
use crate::types::event::{Event, EventKind};
use crate::types::feature_level::LEVEL;
use crate::types::ids::{AccountId, LockName, RequestId, Revision, Subject, Token};
use crate::types::level_rules::Rules;
use crate::types::limits::{CHUNKS_EVICTED_MAX_AT_LEVEL_5, Limits, TOKENS_PER_MS};
use crate::types::outcome::{CommandResult, EndReason, Outcome};
use crate::types::time::LeaseTime;

pub use crate::state::thaw_queue::PendingThaw;

/// The replicated state of the lock service: locks, leases, sessions, the deduplication table and
/// their indexes. Every node holds one and applies the Raft log to it.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    limits: Limits,
    clock: LeaseTime,
    /// The highest feature level of any applied entry.
    level: u16,
    token_last: Token,
    revision: Revision,
    table: Tables,
    sessions: Sessions,
    deadlines: Deadlines,
    dedup: DedupTable,
    history: EndedGrants,
    ended_waits: EndedWaits,
    records: SystemRecords,
    accounts: Accounts,
    value_count: usize,
    /// The number of locks that a lock-delay or a minimum hold keeps closed.
    closed_count: usize,
    /// The number of stored build numbers, one for each lock and pipeline.
    build_count: usize,
    /// The number of locks that store a tick.
    tick_count: usize,
    thaws: ThawQueue,
    /// Pairs of named holder and lock whose leases the current command has changed.
    /// `reconcile_holders` drains the set, so it is empty between commands.
    pending_holders: BTreeSet<(HolderId, LockName)>,
    /// The subset of `pending_holders` in which a held lease has ended.
    vacated: BTreeSet<(HolderId, LockName)>,
    dirty: DirtyRows,
    overview_index: LazyOverviewIndex,
}

/// The outcomes and events produced by applying one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// One for each command, in the order of the commands.
    pub outcomes: Vec<Outcome>,
    /// In revision order.
    pub events: Vec<Event>,
}

/// A log entry has a feature level that this binary does not support. The node must halt: applying
/// the entry under other rules would make its state diverge from the other replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownLevelError {
    /// The level of the entry.
    pub entry_level: u16,
    /// The highest level that this binary supports.
    pub supported_level: u16,
}

impl fmt::Display for UnknownLevelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a log entry has feature level {}, but this binary supports levels 1 to {}; upgrade \
             this node",
            self.entry_level, self.supported_level
        )
    }
}

impl core::error::Error for UnknownLevelError {}

/// State shared by the commands of one log entry while it is being applied.
pub(crate) struct ApplyContext {
    /// The rules of the entry's feature level.
    pub(crate) rules: Rules,
    pub(crate) wall_ms: u64,
    events: Vec<Event>,
    /// Reset before each command.
    pub(crate) grant_budget: GrantBudget,
    /// The first lease of the current charged command, and its account. The lease itself is charged
    /// only after the command has run.
    pub(crate) new_lease: Option<(Subject, AccountId)>,
}

/// The number of waiters that the current command may still grant.
///
/// One release can unblock thousands of waiters, and the node serves no client while it applies a
/// command. A command therefore gets a budget of 8 grants, or 128 for `Advance`. Grants beyond the
/// budget are deferred to the next `Advance`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GrantBudget {
    remaining: usize,
    /// Allows the next request even if it exceeds the budget. This guarantees that every `Advance`
    /// makes progress.
    allows_oversized: bool,
    /// Set once a waiter has been deferred.
    is_exhausted: bool,
}

impl ApplyContext {
    pub(crate) fn new(rules: Rules, wall_ms: u64) -> Self {
        let grant_budget = GrantBudget::UNBOUNDED;
        Self { rules, wall_ms, events: Vec::new(), grant_budget, new_lease: None }
    }
}

impl GrantBudget {
    /// The budget at the levels that do not [bound the work](Rules::bounds_work) of a command.
    const UNBOUNDED: Self =
        Self { remaining: usize::MAX, allows_oversized: true, is_exhausted: false };

    fn of(command: &Command, limits: &Limits) -> Self {
        let is_advance = matches!(command.operation, Operation::Advance);
        let remaining =
            if is_advance { limits.grants_per_advance_max } else { limits.grants_per_command_max };
        Self { remaining, allows_oversized: is_advance, is_exhausted: false }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Charges other work of the command against the budget, as the equivalent of `waiters` grants.
    pub(crate) fn reduce(&mut self, waiters: usize) {
        self.remaining = self.remaining.saturating_sub(waiters);
    }

    /// Charges a request for `locks` locks against the budget. Returns `false` if the budget is too
    /// small. The charge applies even if the request turns out not to be grantable, because
    /// checking that costs about as much as granting.
    pub(crate) fn take(&mut self, locks: usize) -> bool {
        // Only the first request may be oversized.
        let allows_oversized = core::mem::take(&mut self.allows_oversized);
        if locks > self.remaining && !allows_oversized {
            self.is_exhausted = true;
            return false;
        }

        self.reduce(locks);
        true
    }
}

impl Machine {
    /// Creates the empty state of a new cluster.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty state with custom limits, for tests that cannot reach the real ones.
    pub fn with_limits(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adopts the limits of another state machine. Rows do not store them.
    pub fn copy_limits_from(&mut self, other: &Self) {
        self.limits = other.limits;
    }

    /// Applies one log entry. Before each command the lease clock advances to the command's
    /// timestamp; it never moves backwards.
    ///
    /// A rejected command is an ordinary [`Outcome`]. The only error is an unsupported feature
    /// level, in which case the state is unchanged.
    pub fn apply(&mut self, entry: &Entry) -> Result<ApplyResult, UnknownLevelError> {
        if !(1..=LEVEL).contains(&entry.level) {
            return Err(UnknownLevelError { entry_level: entry.level, supported_level: LEVEL });
        }
        if entry.level > self.level {
            self.raise_level(entry.level);
        }

        // The entry's feature level selects the rules, so that nodes with different binaries reach
        // the same state. Newer levels limit the grants per command, to bound its latency.
        let rules = Rules::at(entry.level);
        let mut ctx = ApplyContext::new(rules, entry.wall_ms);
        // Most commands emit exactly one event.
        ctx.events.reserve_exact(entry.commands.len());
        let mut outcomes = Vec::with_capacity(entry.commands.len());

        for (at, command) in &entry.commands {
            if rules.bounds_work() {
                ctx.grant_budget = GrantBudget::of(command, &self.limits);
            }
            self.advance(*at, command, &mut ctx);
            outcomes.push(self.run(command, &mut ctx));
            // A command only records which named holders it has changed. The consequences, such as
            // waiters that can now join a grant, are applied afterwards.
            if self.has_changed_holders() {
                self.reconcile_holders(&mut ctx);
            }
        }
        Ok(ApplyResult { outcomes, events: ctx.events })
    }

    /// Migrates the state when the log reaches a higher feature level.
    fn raise_level(&mut self, level: u16) {
        let old_rules = self.rules();
        self.level = level;

        // Waiters behind a blocked one have just become eligible, so every queue needs a rescan.
        let starts_skipping =
            self.rules().skips_blocked_waiters() && !old_rules.skips_blocked_waiters();
        if starts_skipping && self.has_freezes() {
            self.thaw_all();
        }

        // A waiter is no longer blocked by the lower permit limit of another waiter.
        let starts_own_limits =
            self.rules().respects_each_permit_limit() && !old_rules.respects_each_permit_limit();
        if starts_own_limits && self.has_permit_waiters() {
            self.thaw_all();
        }

        // Builds that were waiting below level 6 did not count towards the limit.
        self.evict_surplus_builds();
    }

    /// The highest level of any entry applied; 0 before the first.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.level
    }

    /// The lease clock.
    pub fn now(&self) -> LeaseTime {
        self.clock
    }

    /// Returns the lease time at which the leader should next propose an `Advance`: the earliest
    /// deadline, or the time at which grants were first deferred. The result is in the past if a
    /// backlog remains. Tombstones are not considered; see [`Self::next_eviction_at`].
    pub fn next_due(&self) -> Option<LeaseTime> {
        let next_deadline = self.deadlines.earliest();
        let deferred_since = self.deadlines.deferred.first().map(|(since, _)| *since);
        earlier(earlier(next_deadline, deferred_since), self.thaws.since())
    }

    /// Returns the earliest lease time at which an `Advance` can evict tombstones.
    pub fn next_eviction_at(&self) -> Option<LeaseTime> {
        self.dedup.next_eviction_at(&self.limits)
    }

    /// Whether the clock still has to advance, because a deadline is pending or tombstones remain
    /// to be evicted.
    pub fn has_pending(&self) -> bool {
        self.next_due().is_some() || !self.dedup.is_empty()
    }

    /// Whether the only pending deadlines are those of stored build numbers, which last for days.
    pub fn has_only_build_deadlines(&self) -> bool {
        self.deadlines.has_only_builds()
            && self.deadlines.deferred.is_empty()
            && self.thaws.is_empty()
            && self.dedup.is_empty()
    }

    /// Returns an upper bound on all fencing tokens granted so far.
    pub fn token_ceiling(&self) -> Token {
        self.token_last
    }

    /// Returns the revision of the latest event.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Runs a command at the current lease time.
    fn run(&mut self, command: &Command, ctx: &mut ApplyContext) -> Outcome {
        let result = match &command.account {
            Some(account) => self.run_charged(&command.operation, account, ctx),
            None => self.run_operation(&command.operation, ctx),
        };
        result.unwrap_or_else(Outcome::Rejected)
    }

    /// Dispatches an operation to its rule. `Advance` has none: its effects, such as expiry, happen
    /// outside this function. The `_once` rules detect a retry by its request id.
    pub(crate) fn run_operation(
        &mut self,
        operation: &Operation,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        match operation {
            Operation::Advance => Ok(Outcome::Done),
            Operation::Acquire(acquire) => self.run_acquire(acquire, ctx),
            Operation::Attach { lease_id } => {
                // Mark the waiter as connected again, in addition to returning its state.
                let attaches = true;
                self.resume(*lease_id, attaches, ctx)
            }
            Operation::Detach { lease_id } => Ok(self.detach(*lease_id)),
            Operation::DetachClosed { lease_id } => Ok(self.detach_closed(*lease_id)),
            Operation::DetachAll => Ok(self.detach_all(ctx)),
            Operation::Renew { lease_id } => self.renew(*lease_id, ctx),
            Operation::Release { lease_id } => self.release(*lease_id, ctx),
            Operation::ForceRelease { name, target, reason, lock_delay } => {
                Ok(self.force_release(name, *target, reason, *lock_delay, ctx))
            }
            Operation::OpenSession(open) => self.open_session(open, ctx),
            Operation::RenewSession { session_id } => self.renew_session(*session_id),
            Operation::CloseSession { session_id } => self.close_session(*session_id, ctx),
            Operation::SetValue { name, lease_id, value } => {
                self.set_value(name, *lease_id, value.as_ref(), ctx)
            }
            Operation::DeleteValue { name } => self.delete_value(name, ctx),
            Operation::HandOver(hand_over) => self.hand_over(hand_over, ctx),
            Operation::PutRecord { key, value, precondition } => {
                self.put_record(key, value.as_ref(), *precondition)
            }
            Operation::Transact(txn) => self.transact(txn, ctx),
            Operation::RenewHolder(renew) => self.renew_holder_once(renew),
            Operation::ReleaseHolder(release) => self.release_holder_once(release, ctx),
            Operation::Edit(edit) => self.edit(edit, ctx),
            Operation::ReportFailure(report) => self.report_failure(report, ctx),
            Operation::ReleaseKept(release) => self.release_kept(release, ctx),
            Operation::KeepOnLoss { lease_id } => self.keep_on_loss(*lease_id),
            Operation::StartTokens => Ok(self.start_tokens(ctx.wall_ms)),
        }
    }

    /// Advances the lease clock to the timestamp of a command, and does the work that has become
    /// due: expiries, grants that earlier commands had no budget for, and the eviction of
    /// tombstones.
    ///
    /// A client waits for its command, so little of that work is done before one. Most of it is
    /// left to `Advance`.
    fn advance(&mut self, at: LeaseTime, command: &Command, ctx: &mut ApplyContext) {
        self.clock = self.clock.max(at);

        let is_advance = matches!(command.operation, Operation::Advance);
        let is_within_budget = self.expire_due(is_advance, ctx);

        // Continue what earlier commands left at their work limit: grants to waiters, including
        // those under a lifted freeze (a thaw). A grant to a named holder may let its other waiters
        // join that grant.
        if is_advance {
            self.grant_deferred(ctx);
            self.continue_thaws(ctx);
            self.reconcile_holders(ctx);
        }

        // Tombstones are evicted in chunks. Below feature level 5, every command evicts up to
        // `chunks_max`. From then on, an `Advance` evicts about a millisecond's worth, unless
        // expiries have exceeded its budget.
        let chunks_max = self.limits.chunks_evicted_per_advance_max;
        let chunks = if !ctx.rules.bounds_work() {
            chunks_max
        } else if is_advance && is_within_budget {
            chunks_max.min(CHUNKS_EVICTED_MAX_AT_LEVEL_5)
        } else {
            // A full table would reject new request ids, so evict one chunk right away.
            usize::from(self.is_dedup_full())
        };
        self.dedup.forget(self.clock, chunks, &self.limits, &mut self.dirty);
    }

    /// Expires what has passed its deadline, in (deadline, id) order, as far as the budget allows.
    /// Returns whether the work done stayed within the budget, even if more is due.
    ///
    /// A lease beyond the budget stays held and can still be renewed. A session expires atomically,
    /// so it is postponed if the remaining budget is too small for its leases.
    #[inline]
    fn expire_due(&mut self, is_advance: bool, ctx: &mut ApplyContext) -> bool {
        let budget = if is_advance {
            self.limits.expiries_per_advance_max
        } else {
            self.limits.expiries_per_command_max
        };
        // An `Advance` expires the first item whatever its cost. Otherwise a session that is larger
        // than the budget would never expire.
        let mut allows_oversized = is_advance;
        let mut spent = 0_usize;

        while self.deadlines.earliest().is_some_and(|deadline| deadline <= self.clock)
            && let Some((deadline, due)) = self.deadlines.first(&self.table.leases).must_exist()
        {
            let spent_after = spent.saturating_add(self.expiry_cost(&due));
            if spent_after > budget && !allows_oversized {
                break;
            }
            allows_oversized = false;

            // Remove the deadline first, so that the loop cannot visit it again.
            self.deadlines.remove_first(&self.table.leases, deadline, &due);
            self.expire(due, ctx);
            // An expiry can end further leases of a named holder, which count as work too.
            spent = spent_after.saturating_add(self.reconcile_holders(ctx));
        }
        spent <= budget
    }

    /// Returns the work of an expiry, in leases that it ends.
    fn expiry_cost(&self, due: &DeadlineKind) -> usize {
        match due {
            DeadlineKind::Lease(lease_id) => self.waiting_group(*lease_id).map_or(1, Vec::len),
            DeadlineKind::Session(session_id) => self.session_lease_count(*session_id).max(1),
            DeadlineKind::Holder(id) => {
                self.table.named.get(id).must_exist().map_or(1, NamedHolder::len)
            }
            DeadlineKind::Lock(_) | DeadlineKind::Build(_) | DeadlineKind::Tick(_) => 1,
        }
    }

    /// Dispatches a deadline that has passed to its rule.
    fn expire(&mut self, due: DeadlineKind, ctx: &mut ApplyContext) {
        match due {
            DeadlineKind::Lease(lease_id) => {
                let Some(lease) = self.live_lease(lease_id) else { return };
                if lease.is_kept_on_loss() {
                    self.keep_lost_lease(lease_id, ctx);
                } else {
                    self.end_request(lease_id, expiry_reason(lease), None, ctx);
                }
            }
            DeadlineKind::Session(session_id) => {
                self.end_session(session_id, EndReason::SessionExpired, ctx);
            }
            DeadlineKind::Holder(id) => self.expire_holder(&id, ctx),
            DeadlineKind::Lock(name) => self.reopen(&name, ctx),
            DeadlineKind::Build(sequence) => self.evict_build(&sequence),
            DeadlineKind::Tick(name) => self.expire_tick(&name),
        }
    }

    /// Returns what an earlier request with this id has left in the state (P7). A request without
    /// an id leaves nothing that could be found.
    pub(crate) fn by_request(&self, request_id: Option<RequestId>) -> Option<RequestEffect> {
        let request_id = request_id?;

        // The request ids of live leases are indexed next to the leases.
        match self.table.lease_of_request(request_id) {
            Some(lease_id) => Some(RequestEffect::Created(Subject::Lease(lease_id))),
            None => self.dedup.by_request(request_id),
        }
    }

    /// Returns the number of known request ids. Those of live leases and sessions count, because
    /// each becomes a tombstone later.
    pub(crate) fn request_count(&self) -> usize {
        self.table.requests.len().saturating_add(self.dedup.request_count())
    }

    /// Returns the capacity of the deduplication table at the current feature level.
    pub(crate) fn request_ids_max(&self) -> usize {
        self.rules().request_ids_max(&self.limits)
    }

    /// Whether the deduplication table has no capacity for another request id.
    pub(crate) fn is_dedup_full(&self) -> bool {
        self.request_count() >= self.request_ids_max()
    }

    /// Emits an event with the next revision.
    pub(crate) fn emit(&mut self, kind: EventKind, ctx: &mut ApplyContext) -> Revision {
        self.revision = Revision(self.revision.0.saturating_add(1));
        ctx.events.push(Event { revision: self.revision, wall_ms: ctx.wall_ms, kind });
        self.revision
    }

    /// Allocates the next fencing token (P2). Returns `None` if tokens are exhausted.
    pub(crate) fn next_token(&mut self) -> Option<Token> {
        if self.tokens_left() == 0 {
            return None;
        }
        self.token_last = Token(self.token_last.0.saturating_add(1));
        Some(self.token_last)
    }

    /// Raises the tokens of a new cluster above those of every earlier one. Even a clock that is
    /// far ahead leaves half of them.
    fn start_tokens(&mut self, wall_ms: u64) -> Outcome {
        if self.token_last == Token(0) {
            let floor = wall_ms.saturating_mul(TOKENS_PER_MS).min(self.limits.token_max / 2);
            self.raise_token_ceiling(Token(floor));
        }
        Outcome::Done
    }

    pub(crate) fn tokens_left(&self) -> u64 {
        self.limits.token_max.saturating_sub(self.token_last.0)
    }
}

/// Returns the end reason for a lease that has reached its deadline. A lease can have two
/// deadlines, and the earlier one determines the reason.
fn expiry_reason(lease: &Lease) -> EndReason {
    match &lease.state {
        LeaseState::Waiting(waiting) => {
            let grace_ends_first = waiting.grace_until.is_some_and(|end| end < waiting.wait_until);
            if grace_ends_first { EndReason::Abandoned } else { EndReason::WaitTimeout }
        }
        // No client works under a placeholder, so its end is not the loss of a holder.
        LeaseState::Held(_) if lease.is_placeholder() => EndReason::Released,
        LeaseState::Held(held) => {
            let Some(claim_until) = held.claim_until.as_deref() else { return EndReason::Expired };
            let ttl_ends_first = held.expires_at.is_some_and(|end| end < *claim_until);
            if ttl_ends_first { EndReason::Expired } else { EndReason::Abandoned }
        }
    }
}
