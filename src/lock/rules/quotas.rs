//! Quota enforcement.
//!
//! Quotas are counted in the replicated state, so they apply across the whole cluster. Only objects
//! created through [`Command::Charged`](crate::command::Command::Charged) belong to an account; a
//! lease from before level 4 never counts.
//!
//! Closed locks and values outlive their lease and have cluster-wide limits, which one client could
//! otherwise exhaust. From level 5 on, they are charged to the account too.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::rules::lock_request::LockRequest;
use crate::rules::txn::{BypassedFreezes, KeyState};
use crate::state::quota_usage::{AccountUsage, Accounts, QuotaItem, Usage};
use crate::state::row_key::RowKey;
use crate::state::tables::Tables;
use crate::types::command::named::{AcquireExtended, HandOverTo, HolderId, TransactAs};
use crate::types::command::{
    Account, AcquireOnce, Chargeable, HandOver, Mutation, OpenSession, QuotaCommand, Txn, TxnOp,
};
use crate::types::feature_level::{LEVEL_OF_FAIR_QUOTAS, LEVEL_OF_WHOLE_QUOTAS};
use crate::types::ids::{AccountId, LeaseId, LockName, Payload, RequestId, Subject, Value};
use crate::types::limits::{VALUES_PER_QUOTA_LOCK, count};
use crate::types::outcome::{CommandResult, Outcome, Rejection};
use crate::types::txn_effect::TxnEffect;

/// The part of a command that consumes quota, such as new leases, a session or a value. The state
/// machine checks it against the account's limits before it applies the command.
#[expect(
    clippy::large_enum_variant,
    reason = "the value exists only on the stack, for one command"
)]
enum QuotaRequest<'a> {
    Locks(LockRequest<'a>, Option<&'a AcquireExtended>),
    HandOver(&'a HandOver, Option<&'a HandOverTo>),
    Session(&'a OpenSession),
    Transact(&'a Txn, Option<&'a TransactAs>),
    Value { name: &'a LockName, lease_id: LeaseId, value: &'a Value },
}

impl<'a> QuotaRequest<'a> {
    fn of(request: &'a Chargeable) -> Self {
        match request {
            Chargeable::Acquire(it) => Self::Locks(it.into(), None),
            Chargeable::AcquireMany(it) => Self::Locks(it.into(), None),
            Chargeable::AcquireWithOptions(it) => Self::Locks(it.as_ref().into(), None),
            Chargeable::AcquireExtended(it) => Self::Locks(it.as_ref().into(), Some(it)),
            Chargeable::AcquireOnce(it) => Self::Locks((&it.asked).into(), None),
            Chargeable::HandOverTo(it) => Self::HandOver(&it.hand_over, Some(it)),
            Chargeable::TransactAs(it) => Self::Transact(&it.transact, Some(it)),
            Chargeable::HandOver(it) => Self::HandOver(it, None),
            Chargeable::OpenSession(it) => Self::Session(it),
            Chargeable::Transact(it) => Self::Transact(it, None),
            Chargeable::SetValue { name, lease_id, value } => {
                Self::Value { name, lease_id: *lease_id, value }
            }
        }
    }

    fn request_id(&self) -> Option<RequestId> {
        match self {
            Self::Locks(it, _) => it.request_id,
            Self::HandOver(it, _) => it.request_id,
            Self::Session(it) => it.request_id,
            Self::Transact(..) | Self::Value { .. } => None,
        }
    }

    /// Returns the named holder that the request would create if it does not exist.
    fn holder(&self) -> Option<&'a HolderId> {
        match self {
            Self::Locks(_, with) => (*with)?.holder.as_ref().map(|holder| &holder.id),
            Self::HandOver(_, to) => to.map(|to| &to.holder),
            Self::Session(_) | Self::Transact(..) | Self::Value { .. } => None,
        }
    }

    /// Returns the leases or the session to charge if the request is new and accepted.
    fn counted(&self, level: u16) -> Vec<Subject> {
        match self {
            Self::Locks(it, _) => {
                let claims = it.claims().iter().take(it.counted_leases(level));
                claims.map(|claim| Subject::Lease(claim.lease_id)).collect()
            }
            Self::HandOver(it, _) => vec![Subject::Lease(it.new_lease_id)],
            Self::Session(it) => vec![Subject::Session(it.session_id)],
            Self::Transact(it, _) => {
                let puts = it.ops.iter().filter_map(TxnOp::put);
                puts.map(|put| Subject::Lease(put.lease_id)).collect()
            }
            Self::Value { .. } => Vec::new(),
        }
    }
}

impl QuotaCommand {
    /// Returns the request id of the command, if it has one.
    pub fn request_id(&self) -> Option<RequestId> {
        QuotaRequest::of(&self.request).request_id()
    }
}

impl LockRequest<'_> {
    /// Returns how many leases count towards a quota, starting from the first. An any-of request
    /// retains only as many leases as it needs.
    fn counted_leases(&self, level: u16) -> usize {
        if self.is_any() && level >= LEVEL_OF_FAIR_QUOTAS {
            self.needed()
        } else {
            self.claims().len()
        }
    }
}

impl Machine {
    /// Checks the account's quotas, runs the request, and charges the account for what it created.
    pub(crate) fn charged(
        &mut self,
        charged: &QuotaCommand,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let account = charged.account;
        let demand = QuotaRequest::of(&charged.request);
        if let Some(limit) = self.exceeded_at(charged, &demand, ctx.level) {
            return Err(Rejection::OverQuota { limit });
        }
        let new_holder = self.new_holder(&demand).map(|id| QuotaItem::Holder(id.clone().into()));
        let created = demand.counted(ctx.level);
        ctx.new_lease = created.first().map(|first| (*first, account.id));
        let outcome = match demand {
            QuotaRequest::Locks(_, Some(with)) => self.acquire_with(with, ctx),
            QuotaRequest::Locks(ref it, None) => match &charged.request {
                Chargeable::AcquireOnce(once) => self.charged_once(once, account.id, ctx),
                _ => self.acquire(it, ctx),
            },
            QuotaRequest::HandOver(it, to) => self.hand_over(it, to, ctx),
            QuotaRequest::Session(it) => self.open_session(it, ctx),
            QuotaRequest::Transact(_, Some(bound)) => self.transact_as(bound, ctx),
            QuotaRequest::Transact(it, None) => self.transact(it, None, ctx),
            QuotaRequest::Value { name, lease_id, value } => {
                let is_new = self.value(name).is_none();
                let outcome = self.set_value(name, lease_id, Some(value), ctx);
                if is_new && matches!(outcome, Ok(Outcome::ValueSet(Some(_)))) {
                    self.charge(QuotaItem::Value(name.clone()), account.id);
                }
                outcome
            }
        };
        ctx.new_lease = None;
        for created in created.into_iter().map(QuotaItem::from).chain(new_holder) {
            if self.exists(&created) {
                self.charge(created, account.id);
            }
        }
        outcome
    }

    /// Returns the quota that the request would exceed now. A duplicate never exceeds a quota: it
    /// creates nothing, and its client needs the result of the original request.
    pub fn exceeded_quota(&self, charged: &QuotaCommand) -> Option<u64> {
        self.exceeded_at(charged, &QuotaRequest::of(&charged.request), self.level)
    }

    /// Returns the most that a request could add to its account, or `None` if it is a duplicate.
    /// Freezes and builds are not included.
    pub fn demand(&self, charged: &QuotaCommand) -> Option<AccountUsage> {
        let request = QuotaRequest::of(&charged.request);
        if self.is_duplicate(&request, self.level) {
            return None;
        }
        let mut demand = AccountUsage::default();
        match &request {
            QuotaRequest::Locks(it, _) => demand.locks = count(it.counted_leases(self.level)),
            QuotaRequest::HandOver(..) => {}
            QuotaRequest::Session(_) => demand.sessions = 1,
            QuotaRequest::Transact(it, _) => {
                demand.locks = count(self.new_leases(charged.account.id, it));
                demand.payload_bytes = count(self.payload_growth(it));
            }
            QuotaRequest::Value { name, .. } => demand.values = self.value(name).is_none().into(),
        }
        if self.new_holder(&request).is_some() {
            demand.sessions = 1;
        }
        if let Chargeable::AcquireOnce(once) = &charged.request {
            demand.values = count(self.new_ticks(once));
        }
        Some(demand)
    }

    /// Returns the net number of payload bytes that a transaction adds.
    fn payload_growth(&self, transact: &Txn) -> usize {
        let size = |payload: Option<&Payload>| payload.map_or(0, |it| it.as_bytes().len());
        let mut before = 0_usize;
        let mut after = 0_usize;
        for step in &transact.ops {
            let held = match self.key_at(&step.name, &BypassedFreezes::None) {
                KeyState::Held { attached, .. } => Some(&attached.payload),
                KeyState::Free | KeyState::Other(_) => None,
            };
            let written = match step.mutation.effect(held) {
                TxnEffect::Grant(put) => Some(&put.payload),
                TxnEffect::Write { payload, .. } => payload.or(held),
                TxnEffect::Nothing => held,
                TxnEffect::Release => None,
            };
            before = before.saturating_add(size(held));
            after = after.saturating_add(size(written));
        }
        after.saturating_sub(before)
    }

    fn exceeded_at(
        &self,
        charged: &QuotaCommand,
        demand: &QuotaRequest<'_>,
        level: u16,
    ) -> Option<u64> {
        let account = charged.account;
        self.exceeded_by(demand, account, level).or_else(|| {
            let Chargeable::AcquireOnce(once) = &charged.request else { return None };
            let limit = u64::from(account.leases_max?).saturating_mul(count(VALUES_PER_QUOTA_LOCK));
            let used = self.accounts.usage.get(&account.id).map_or(0, |usage| usage.values);
            let more = self.new_ticks(once);
            let is_over = more > 0 && count(used.saturating_add(more)) > limit;
            (is_over && !self.is_duplicate(demand, level)).then_some(limit)
        })
    }

    /// Runs a start of a scheduled job, and charges the account for the ticks that it recorded.
    fn charged_once(
        &mut self,
        once: &AcquireOnce,
        id: AccountId,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let claims = once.asked.request.claims.iter();
        let mut new: Vec<QuotaItem> = claims.map(|it| QuotaItem::Tick(it.name.clone())).collect();
        new.retain(|tick| !self.exists(tick));
        let outcome = self.acquire_once(once, ctx);
        new.retain(|tick| self.exists(tick));
        for tick in new {
            self.charge(tick, id);
        }
        outcome
    }

    fn new_holder<'a>(&self, demand: &QuotaRequest<'a>) -> Option<&'a HolderId> {
        demand.holder().filter(|id| !self.table.named.contains_key(id))
    }

    fn exceeded_by(&self, demand: &QuotaRequest<'_>, account: Account, level: u16) -> Option<u64> {
        let usage = self.accounts.usage.get(&account.id).copied().unwrap_or_default();
        if let Some(limit) = self.new_holder(demand).and(account.sessions_max).map(u64::from)
            && count(usage.sessions) >= limit
            && !self.is_duplicate(demand, level)
        {
            return Some(limit);
        }
        let counts_closed = level >= LEVEL_OF_WHOLE_QUOTAS;
        let locks_max = account.leases_max.map(u64::from);
        let with_closed = usage.leases.saturating_add(if counts_closed { usage.closed } else { 0 });
        let (limit, used, more) = match demand {
            QuotaRequest::HandOver(..) => return None,
            QuotaRequest::Session(_) => (u64::from(account.sessions_max?), usage.sessions, 1),
            QuotaRequest::Value { name, .. } => {
                let limit = locks_max?.saturating_mul(count(VALUES_PER_QUOTA_LOCK));
                (limit, usage.values, usize::from(self.value(name).is_none()))
            }
            QuotaRequest::Locks(it, _) => {
                let limit = locks_max?;
                let used = with_closed.saturating_sub(self.counted_again(account.id, it, level));
                (limit, used.max(usage.leases), it.counted_leases(level))
            }
            QuotaRequest::Transact(it, _) if counts_closed => {
                (locks_max?, with_closed, self.new_leases(account.id, it))
            }
            QuotaRequest::Transact(it, _) => {
                (locks_max?, with_closed, self.new_leases_at_level_4(account.id, it))
            }
        };
        let is_over = more > 0 && count(used.saturating_add(more)) > limit;
        (is_over && !self.is_duplicate(demand, level)).then_some(limit)
    }

    /// Returns how many leases of the request are already charged. A closed lock that is charged to
    /// the account is not counted a second time when the account requests it again.
    fn counted_again(&self, account: AccountId, request: &LockRequest<'_>, level: u16) -> usize {
        let claims = request.claims();
        let charged = claims
            .iter()
            .filter_map(|claim| self.accounts.charged.get(&QuotaItem::Closed(claim.name.clone())));
        let closed = charged.filter(|other| **other == account).count();
        // An any-of request may end up with any of its locks, so assume the worst case.
        closed.saturating_add(request.counted_leases(level)).saturating_sub(claims.len())
    }

    /// Returns the net number of leases that a transaction adds to the account.
    fn new_leases(&self, account: AccountId, transact: &Txn) -> usize {
        let mut begun = 0_usize;
        let mut released = 0_usize;
        for step in &transact.ops {
            let is_own = match self.key_at(&step.name, &BypassedFreezes::None) {
                KeyState::Held { lease_id, .. } => {
                    self.accounts.charged.get(&QuotaItem::Lease(lease_id)) == Some(&account)
                }
                KeyState::Free | KeyState::Other(_) => false,
            };
            match (&step.mutation, is_own) {
                (Mutation::Put(_), false) => begun = begun.saturating_add(1),
                (Mutation::Release, true) => released = released.saturating_add(1),
                (
                    Mutation::Put(_)
                    | Mutation::Release
                    | Mutation::Nothing
                    | Mutation::Write { .. },
                    _,
                ) => {}
            }
        }
        begun.saturating_sub(released)
    }

    /// Returns the number of leases that a transaction creates. Before level 5, leases that the
    /// transaction releases are not subtracted.
    fn new_leases_at_level_4(&self, account: AccountId, transact: &Txn) -> usize {
        // A put on a lock that the account already holds replaces or keeps that lease.
        let puts = transact.ops.iter().filter(|step| step.put().is_some());
        puts.filter(|step| !self.is_held_by(account, step)).count()
    }

    fn is_duplicate(&self, demand: &QuotaRequest<'_>, level: u16) -> bool {
        self.by_request(demand.request_id()).is_some()
            || demand.counted(level).first().is_some_and(|first| self.is_known(*first))
            || matches!(demand, QuotaRequest::Locks(_, Some(with)) if self.duplicates_kept_leases(with))
    }

    /// Checks invariant 18.
    pub(crate) fn check_accounts(&self) -> Result<(), String> {
        if let Some(item) = self.accounts.charged.keys().find(|item| !self.exists(item)) {
            return Err(format!("{item:?} counts toward a quota but does not exist"));
        }
        let charges = self.accounts.charged.iter().map(|(item, id)| (item.clone(), *id));
        let is_right = self.recount(charges) == self.accounts;
        if is_right { Ok(()) } else { Err("quota usage is wrong".to_string()) }
    }

    /// Derives the usage of all accounts from the charged items.
    pub(crate) fn recount(
        &self,
        charges: impl Iterator<Item = (QuotaItem, AccountId)>,
    ) -> Accounts {
        let mut accounts = Accounts::default();
        for (item, account) in charges {
            let amount = usage_of(&self.table, &item);
            accounts.charge(item, amount, account);
        }
        for (kept_until, name) in self.deadlines.builds() {
            let owner = accounts.charged.get(&QuotaItem::Build(name.clone())).copied();
            accounts.builds.insert(owner, *kept_until, name);
        }
        accounts
    }

    /// Returns the account of a lease, which may be the one that the current command is creating.
    pub(crate) fn account_of(&self, lease_id: LeaseId, ctx: &ApplyContext) -> Option<AccountId> {
        let new = ctx.new_lease.filter(|(new, _)| *new == Subject::Lease(lease_id));
        let charged = self.accounts.charged.get(&QuotaItem::Lease(lease_id));
        charged.copied().or(new.map(|(_, account)| account))
    }

    fn is_held_by(&self, account: AccountId, step: &TxnOp) -> bool {
        let lock = self.table.locks.get(&step.name);
        let holders = lock.into_iter().flat_map(|lock| self.table.holders(lock));
        let mut leases = holders.map(|(_, lease_id)| QuotaItem::Lease(lease_id));
        leases.any(|lease| self.accounts.charged.get(&lease) == Some(&account))
    }

    /// Whether the item exists in the current state.
    pub(crate) fn exists(&self, counted: &QuotaItem) -> bool {
        match counted {
            QuotaItem::Lease(lease_id) => self.table.leases.contains_key(lease_id),
            QuotaItem::Session(session_id) => self.sessions.open.contains_key(session_id),
            QuotaItem::Closed(name) => {
                let lock = self.table.locks.get(name);
                lock.is_some_and(|lock| lock.extras().closed_until.is_some())
            }
            QuotaItem::Holder(id) => self.table.named.contains_key(id),
            QuotaItem::Tick(name) => self.last_tick(name).is_some(),
            QuotaItem::Value(name) => self.value(name).is_some(),
            QuotaItem::Build(name) => self.newest_build(name).is_some(),
        }
    }

    pub(crate) fn charge(&mut self, counted: QuotaItem, account: AccountId) {
        let row = RowKey::account_of(&counted);
        let amount = usage_of(&self.table, &counted);
        if self.accounts.charge(counted, amount, account) {
            self.dirty.created(row);
        }
    }

    /// Removes an item from its account and returns that account. A lease must still exist.
    pub(crate) fn discharge(&mut self, counted: &QuotaItem) -> Option<AccountId> {
        let account = self.accounts.discharge(counted, || usage_of(&self.table, counted))?;
        self.dirty.deleted(RowKey::account_of(counted));
        Some(account)
    }
}

fn usage_of(table: &Tables, item: &QuotaItem) -> Usage {
    let QuotaItem::Lease(lease_id) = item else { return Usage::of(item, None) };
    Usage::of(item, table.leases.get(lease_id).map(|entry| &entry.lease))
}
