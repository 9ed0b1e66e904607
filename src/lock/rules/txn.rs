//! Conditional multi-key transactions, for protocols that identify a lock by name and payload and
//! keep no lease id (Redis, Terraform, Tracker).
//!
//! A [`Txn`] has up to 256 operations, or 64 below level 5. All preconditions are checked first and
//! then the limits, both against the state before the command. The first failure rejects the
//! transaction, and nothing changes. Otherwise the operations are applied in order, released locks
//! are granted to their waiters, and the messages are published.
//!
//! A transaction modifies only leases with a payload. Other commands treat those as ordinary
//! leases: clients queue behind them, and operators can force-release them. The emulated protocols
//! require two exceptions to the usual guarantees. An overwrite bypasses the queue, like a
//! hand-over (P8), and a write may shorten the TTL (P3).

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::rules::next_waiter::NextWaiter;
use crate::state::lease::{GrantState, Lease, LeaseExtras, LeasePayload, LeaseState};
use crate::state::lock_table::Lock;
use crate::state::named_holder_table::HolderLink;
use crate::types::command::named::HOLDER_KEY;
use crate::types::command::{
    self, Claim, LeaseLifetime, Message, Mode, Mutation, NewTtl, Precondition, Put, Txn,
};
use crate::types::event::EventKind;
use crate::types::feature_level::{
    LEVEL_OF_COVERED_KEYS, LEVEL_OF_LONG_TRANSACTIONS, LEVEL_OF_SKIPPED_WAITERS,
};
use crate::types::ids::{LeaseId, LockName, Metadata, Payload, Subject, Token};
use crate::types::limits::{
    EDGES_PASSED_MAX, MESSAGES_PER_TRANSACT_MAX, STEPS_PER_TRANSACT_MAX,
    STEPS_PER_TRANSACT_MAX_AT_LEVEL_5, TRANSACT_BYTES_MAX, count,
};
use crate::types::outcome::{
    ActualKeyState, CommandResult, EndReason, Outcome, Rejection, TxnOpResult,
};
use crate::types::time::{LeaseTime, LockDelay, PayloadTtl};
use crate::types::txn_effect::TxnEffect;

/// The state of a lock as a transaction sees it.
pub(crate) enum KeyState<'a> {
    /// An exclusive acquire that does not wait would be granted.
    Free,
    /// Held with a payload.
    Held { lease_id: LeaseId, token: Token, lease: &'a Lease, attached: &'a LeasePayload },
    /// Held without a payload, waited for, closed, or frozen.
    Other(Option<&'a Lock>),
}

/// The freezes that a multi-key transaction may bypass when the state machine checks whether it can
/// acquire its locks.
pub(crate) enum BypassedFreezes {
    None,
    /// All of them, below level 6.
    All,
    /// Exempts all locks that have one of these
    /// [edges](crate::state::freeze_index::FreezeIndex::edge).
    Within(BTreeSet<LockName>),
}

/// A validated operation that has not been applied yet: its effect, and the lease that currently
/// holds the lock.
struct PlannedOp<'a> {
    effect: TxnEffect<'a>,
    lease_id: Option<LeaseId>,
}

/// The limited resources that a transaction consumes. Resources that it frees are available only to
/// later commands.
#[derive(Default)]
struct TxnCost {
    tokens: usize,
    leases: usize,
    payload_bytes: usize,
}

impl command::TxnOp {
    /// Returns the put, if this operation is one.
    pub fn put(&self) -> Option<&Put> {
        let Mutation::Put(put) = &self.mutation else { return None };
        Some(put)
    }

    /// Returns the total size of the payloads in this operation.
    pub fn payload_bytes(&self) -> usize {
        let expected = match &self.precondition {
            Precondition::Is(payload) | Precondition::IsNot(payload) => Some(payload),
            _ => None,
        };
        let written = match &self.mutation {
            Mutation::Put(put) => Some(&put.payload),
            Mutation::Write { payload, .. } => payload.as_ref(),
            Mutation::Nothing | Mutation::Release => None,
        };
        let bytes = |payload: Option<&Payload>| payload.map_or(0, |it| it.as_bytes().len());
        bytes(expected).saturating_add(bytes(written))
    }
}

impl Message {
    /// Returns the total size of the channel and the body.
    pub fn bytes(&self) -> usize {
        self.channel.as_bytes().len() + self.body.as_bytes().len()
    }
}

impl Txn {
    /// Bytes of all payloads in the command.
    pub fn payload_bytes(&self) -> usize {
        let steps = self.ops.iter().map(command::TxnOp::payload_bytes);
        steps.chain(self.messages.iter().map(Message::bytes)).fold(0, usize::saturating_add)
    }

    /// Whether the transaction is within the limits of `level` and has no duplicate lock names or
    /// lease ids.
    fn is_valid(&self, level: u16) -> bool {
        let is_empty = self.ops.is_empty() && self.messages.is_empty();
        let steps_max = if level >= LEVEL_OF_LONG_TRANSACTIONS {
            STEPS_PER_TRANSACT_MAX_AT_LEVEL_5
        } else {
            STEPS_PER_TRANSACT_MAX
        };
        !is_empty
            && self.ops.len() <= steps_max
            && self.messages.len() <= MESSAGES_PER_TRANSACT_MAX
            && self.payload_bytes() <= TRANSACT_BYTES_MAX
            && (self.ops.len() == 1 || self.names_and_ids_differ())
    }

    fn names_and_ids_differ(&self) -> bool {
        let names: BTreeSet<&LockName> = self.ops.iter().map(|step| &step.name).collect();
        let ids = self.ops.iter().filter_map(|step| Some(step.put()?.lease_id));
        let distinct: BTreeSet<LeaseId> = ids.clone().collect();
        names.len() == self.ops.len() && distinct.len() == ids.count()
    }
}

impl Machine {
    /// Validates and applies a transaction.
    pub(crate) fn transact(&mut self, transact: &Txn, ctx: &mut ApplyContext) -> CommandResult {
        let link = self.link_for_bound_leases(transact)?;
        let plan = self.decide_steps(transact, ctx.level)?;
        let grants =
            plan.iter().filter(|planned| matches!(planned.effect, TxnEffect::Grant(_))).count();
        let mut released: Vec<(SlotId, &LockName)> = Vec::new();
        let mut done = Vec::with_capacity(plan.len());
        for (asked, planned) in transact.ops.iter().zip(plan) {
            done.push(match (planned.effect, planned.lease_id) {
                (TxnEffect::Grant(put), overwrites) => {
                    self.put(&asked.name, put, overwrites, link.as_ref(), grants > 1, ctx)
                }
                (TxnEffect::Write { payload, ttl }, Some(lease_id)) => {
                    self.write(lease_id, payload, ttl)
                }
                (TxnEffect::Release, Some(lease_id)) => {
                    let lock = self.table.leases.get(&lease_id).map(|lease| lease.lock);
                    released.extend(lock.map(|lock| (lock, &asked.name)));
                    let ended = self.end_lease(lease_id, EndReason::Released, None, ctx);
                    let token = ended.and_then(|ended| ended.token);
                    token.map_or(TxnOpResult::Unchanged, TxnOpResult::Released)
                }
                (TxnEffect::Nothing | TxnEffect::Write { .. } | TxnEffect::Release, _) => {
                    TxnOpResult::Unchanged
                }
            });
        }
        for (lock, name) in released {
            self.grant_waiters_at(lock, name, ctx);
        }
        for message in &transact.messages {
            self.emit(EventKind::Published(message.clone()), ctx);
        }
        Ok(Outcome::Transacted(done))
    }

    /// Whether all preconditions of the transaction hold now.
    pub fn meets(&self, transact: &Txn) -> bool {
        let bypassed = self.bypassed_by(transact, self.level);
        transact.ops.iter().all(|step| self.key_for(step, &bypassed).meets(&step.precondition))
    }

    /// Returns the freezes that a transaction bypasses.
    ///
    /// A freeze must not interrupt a client that is already working. The client is considered to be
    /// working if the transaction releases a key, which many clients do while setting another, or
    /// if it sets a key for the owner of another key that it references.
    pub(crate) fn bypassed_by(&self, transact: &Txn, level: u16) -> BypassedFreezes {
        if self.table.locks.freezes == 0 {
            return BypassedFreezes::None;
        }
        let puts = transact.ops.iter().filter_map(command::TxnOp::put);
        let owners: BTreeSet<&str> = puts.map(|put| put.owner.as_str()).collect();
        let steps = || transact.ops.iter();
        let is_own = |step: &&command::TxnOp| match self.key_at(&step.name, &BypassedFreezes::None)
        {
            KeyState::Held { lease, .. } => {
                step.mutation == Mutation::Release || owners.contains(lease.owner.as_str())
            }
            KeyState::Free | KeyState::Other(_) => false,
        };
        let own = steps().filter(is_own).map(|step| &step.name);
        self.bypassed_with(own, steps().map(|step| &step.name), level)
    }

    /// Returns the freezes that a reader bypasses, assuming that it may be the holder of any of
    /// these locks that is held with a payload.
    pub(crate) fn bypassed_by_holder<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName> + Clone,
    ) -> BypassedFreezes {
        let is_held = |name: &&LockName| {
            matches!(self.key_at(name, &BypassedFreezes::None), KeyState::Held { .. })
        };
        self.bypassed_with(names.clone().filter(is_held), names, self.level)
    }

    /// Returns the exemption for a client that holds the locks in `held`: it covers those of
    /// `names` whose freezes all cover a held lock too.
    fn bypassed_with<'a>(
        &self,
        mut held: impl Iterator<Item = &'a LockName>,
        names: impl Iterator<Item = &'a LockName>,
        level: u16,
    ) -> BypassedFreezes {
        if self.table.locks.freezes == 0 {
            return BypassedFreezes::None;
        }
        if level < LEVEL_OF_COVERED_KEYS {
            return held.next().map_or(BypassedFreezes::None, |_| BypassedFreezes::All);
        }
        let freeze_index = &self.table.freeze_index;
        let mut bypassed: BTreeSet<Token> = BTreeSet::new();
        let mut edges: BTreeSet<LockName> = BTreeSet::new();
        for name in held {
            if edges.len() < EDGES_PASSED_MAX
                && let Some(edge) = freeze_index.edge(name)
                && edges.insert(edge.clone())
            {
                bypassed.extend(freeze_index.over(name).map(|(token, _)| token));
            }
        }
        let mut others: BTreeSet<&LockName> = BTreeSet::new();
        for name in names {
            if let Some(edge) = freeze_index.edge(name).filter(|edge| !edges.contains(*edge))
                && others.len() < EDGES_PASSED_MAX
                && others.insert(edge)
                && freeze_index.over(name).all(|(token, _)| bypassed.contains(&token))
            {
                edges.insert(edge.clone());
            }
        }
        BypassedFreezes::Within(edges)
    }

    /// Whether a freeze that is not bypassed blocks a free lock.
    fn is_blocked_by_freeze(&self, name: &LockName, bypassed: &BypassedFreezes) -> bool {
        self.table.is_frozen(name, None)
            && match bypassed {
                BypassedFreezes::None => true,
                BypassedFreezes::All => false,
                BypassedFreezes::Within(edges) => {
                    self.table.freeze_index.edge(name).is_none_or(|edge| !edges.contains(edge))
                }
            }
    }

    /// Returns the state of an operation's lock.
    ///
    /// A read-only operation may carry a precondition from an earlier read, at which a freeze still
    /// blocked the client. Whether the client bypasses the freeze depends on the other operations,
    /// so the blocked state satisfies such a precondition too.
    fn key_for(&self, step: &command::TxnOp, bypassed: &BypassedFreezes) -> KeyState<'_> {
        let key = self.key_at(&step.name, bypassed);
        if matches!(bypassed, BypassedFreezes::Within(_)) && step.mutation == Mutation::Nothing {
            let stopped = self.key_at(&step.name, &BypassedFreezes::None);
            if stopped.meets(&step.precondition) {
                return stopped;
            }
        }
        key
    }

    /// Returns the state of a lock, ignoring the bypassed freezes.
    pub(crate) fn key_at(&self, name: &LockName, bypassed: &BypassedFreezes) -> KeyState<'_> {
        match self.table.locks.get(name) {
            Some(lock) => self.key_of(name, lock, bypassed),
            None if self.is_blocked_by_freeze(name, bypassed) => KeyState::Other(None),
            None => KeyState::Free,
        }
    }

    /// Like [`Self::key_at`], for a lock that exists.
    pub(crate) fn key_of<'a>(
        &'a self,
        name: &LockName,
        lock: &'a Lock,
        bypassed: &BypassedFreezes,
    ) -> KeyState<'a> {
        let Some((token, lease_id)) = self.table.holders(lock).next() else {
            let is_next = if self.level < LEVEL_OF_SKIPPED_WAITERS {
                lock.queue.is_empty()
            } else {
                self.next_waiter(lock, None) == NextWaiter::New
            };
            let is_open = is_next
                && lock.extras().closed_until.is_none()
                && !self.is_blocked_by_freeze(name, bypassed);
            return if is_open { KeyState::Free } else { KeyState::Other(Some(lock)) };
        };
        let lease = self.table.leases.get(&lease_id).map(|lease_entry| &lease_entry.lease);
        match lease.and_then(|lease| Some((lease, lease.attached()?))) {
            Some((lease, attached)) => KeyState::Held { lease_id, token, lease, attached },
            None => KeyState::Other(Some(lock)),
        }
    }

    /// Validates all operations and plans their effects, without modifying the state.
    fn decide_steps<'a>(
        &self,
        transact: &'a Txn,
        level: u16,
    ) -> Result<Vec<PlannedOp<'a>>, Rejection> {
        if !transact.is_valid(level) {
            return Err(Rejection::TransactInvalid);
        }
        let mut needs = TxnCost::default();
        let mut plan = Vec::with_capacity(transact.ops.len());
        let bypassed = self.bypassed_by(transact, level);
        for (index, step) in (0..).zip(&transact.ops) {
            let key = self.key_for(step, &bypassed);
            let planned = if key.meets(&step.precondition) {
                key.planned(&step.mutation, &mut needs)
            } else {
                None
            };
            plan.push(planned.ok_or_else(|| Rejection::Unexpected {
                op_index: index,
                actual: self.found(&key, step),
            })?);
        }
        let is_known = |planned: &PlannedOp<'_>| match planned.effect {
            TxnEffect::Grant(put) => self.is_known(Subject::Lease(put.lease_id)),
            TxnEffect::Nothing | TxnEffect::Write { .. } | TxnEffect::Release => false,
        };
        if plan.iter().any(is_known) {
            return Err(Rejection::RequestIdReused);
        }
        if self.tokens_left() < count(needs.tokens) {
            return Err(Rejection::TokensExhausted);
        }
        self.check_lease_capacity(needs.leases)?;
        let limit = self.limits.total_payload_bytes_max;
        let bytes = self.table.payload_bytes.saturating_add(needs.payload_bytes);
        if bytes > limit {
            return Err(Rejection::PayloadsFull { limit: count(limit) });
        }
        Ok(plan)
    }

    fn found(&self, key: &KeyState<'_>, step: &command::TxnOp) -> ActualKeyState {
        match key {
            KeyState::Free => ActualKeyState::Free,
            KeyState::Held { token, attached, .. } => ActualKeyState::Held {
                token: *token,
                has_same_payload: step.put().is_some_and(|put| put.payload == attached.payload),
            },
            KeyState::Other(lock) => {
                ActualKeyState::Other(self.obstacles(&step.name, *lock).into())
            }
        }
    }

    /// Creates a grant, replacing the lease `overwrites` if there is one.
    fn put(
        &mut self,
        name: &LockName,
        put: &Put,
        overwrites: Option<LeaseId>,
        link: Option<&HolderLink>,
        in_group: bool,
        ctx: &mut ApplyContext,
    ) -> TxnOpResult {
        // Always `Some`: `decide_steps` has checked that enough tokens are left.
        let Some(token) = self.next_token() else { return TxnOpResult::Unchanged };
        let old = overwrites.and_then(|lease_id| self.table.leases.get(&lease_id));
        let before = old.map_or((None, None), |lease| until(lease));
        let (ttl, expires_at) = until_after(put.ttl, before, self.clock);
        if let Some(lease_id) = overwrites {
            self.end_lease(lease_id, EndReason::Overwritten, None, ctx);
        }
        let held = GrantState {
            expires_at,
            ..self.new_grant_state(token, LeaseLifetime::Forever, None, ctx)
        };
        let attached = LeasePayload { payload: put.payload.clone(), version: 1, ttl };
        let claim = Claim {
            lease_id: put.lease_id,
            name: name.clone(),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        };
        let shown = |link: &HolderLink| {
            Metadata::default().with(HOLDER_KEY, link.holder.name.as_str()).ok()
        };
        let metadata = link.and_then(shown).unwrap_or_default();
        let link = link.cloned().map(Box::new);
        let extras = LeaseExtras { link, payload: Some(attached), ..LeaseExtras::default() };
        let lease =
            Lease { metadata, extras: extras.boxed(), ..Lease::granted(&claim, &put.owner, held) };
        self.start_grant(put.lease_id, lease, in_group, ctx);
        TxnOpResult::Granted(token)
    }

    /// Changes the payload or TTL of a grant. Emits no event, like a renewal.
    fn write(&mut self, lease_id: LeaseId, payload: Option<&Payload>, ttl: NewTtl) -> TxnOpResult {
        let clock = self.clock;
        let Some(lease_entry) = self.table.leases.get_mut(&lease_id) else {
            return TxnOpResult::Unchanged;
        };
        let before = until(lease_entry);
        let lease = &mut lease_entry.lease;
        let (Some(LeaseExtras { payload: Some(attached), .. }), LeaseState::Held(held)) =
            (lease.extras.as_deref_mut(), &mut lease.state)
        else {
            return TxnOpResult::Unchanged;
        };
        (attached.ttl, held.expires_at) = until_after(ttl, before, clock);
        if ttl != NewTtl::Keep {
            held.renewed_at = clock;
        }
        // Version 0 means a grant without a payload, so the version wraps to 1.
        attached.version = attached.version.checked_add(1).unwrap_or(1);
        let token = held.token;
        if let Some(payload) = payload {
            let before = attached.payload.as_bytes().len();
            let after = payload.as_bytes().len();
            let bytes = &mut self.table.payload_bytes;
            *bytes = bytes.saturating_sub(before).saturating_add(after);
            self.accounts.resize_payload(lease_id, before, after);
            attached.payload = payload.clone();
        }
        self.lease_changed(lease_id);
        TxnOpResult::Kept(token)
    }
}

impl KeyState<'_> {
    fn meets(&self, expect: &Precondition) -> bool {
        match (self, expect) {
            (Self::Held { token, attached, .. }, Precondition::Seen { token: seen, version }) => {
                token == seen && attached.version == *version
            }
            (Self::Held { attached, .. }, _) => expect.is_met_by(Some(&attached.payload)),
            (Self::Free, _) => expect.is_met_by(None),
            (Self::Other(lock), Precondition::Seen { token, version }) => {
                *version == 0 && lock.is_some_and(|lock| lock.holders.get(*token).is_some())
            }
            (Self::Other(_), _) => *expect == Precondition::Other,
        }
    }

    /// Plans a mutation of this lock and adds its cost to `needs`. Returns `None` if transactions
    /// may not modify the lock.
    fn planned<'a>(&self, change: &'a Mutation, needs: &mut TxnCost) -> Option<PlannedOp<'a>> {
        let (lease_id, held) = match self {
            Self::Free => (None, None),
            Self::Held { lease_id, attached, .. } => (Some(*lease_id), Some(&attached.payload)),
            Self::Other(_) if *change == Mutation::Nothing => (None, None),
            Self::Other(_) => return None,
        };
        let effect = change.effect(held);
        let written = match effect {
            TxnEffect::Grant(put) => {
                needs.tokens = needs.tokens.saturating_add(1);
                needs.leases = needs.leases.saturating_add(usize::from(held.is_none()));
                Some(&put.payload)
            }
            TxnEffect::Write { payload, .. } => payload,
            TxnEffect::Nothing | TxnEffect::Release => None,
        };
        if let Some(payload) = written {
            let before = held.map_or(0, |held| held.as_bytes().len());
            let growth = payload.as_bytes().len().saturating_sub(before);
            needs.payload_bytes = needs.payload_bytes.saturating_add(growth);
        }
        Some(PlannedOp { effect, lease_id })
    }
}

/// The most recently requested TTL and the resulting deadline.
type TtlDeadline = (Option<PayloadTtl>, Option<LeaseTime>);

fn until(lease: &Lease) -> TtlDeadline {
    (lease.attached().and_then(|attached| attached.ttl), lease.deadline())
}

fn until_after(ttl: NewTtl, before: TtlDeadline, now: LeaseTime) -> TtlDeadline {
    ttl.after(before, |ttl| (ttl, ttl.map(|ttl| now.plus_ms(ttl.ms()))))
}
