//! Quota enforcement.
//!
//! Quotas are counted in the replicated state, so they apply across the whole cluster. Only objects
//! created by a command with an [`Account`] belong to that account; a lease from before level 4
//! never counts.
//!
//! Closed locks and values outlive their lease and have cluster-wide limits, which one client could
//! otherwise exhaust. From level 5 on, they are charged to the account too.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::rules::txn::{BypassedFreezes, KeyState};
use crate::state::quota_usage::{AccountUsage, Accounts, QuotaItem, Usage};
use crate::state::row_key::RowKey;
use crate::state::tables::Tables;
use crate::types::command::named::HolderId;
use crate::types::command::{Account, Acquire, Mutation, Operation, Txn, TxnOp};
use crate::types::feature_level::{LEVEL_OF_FAIR_QUOTAS, LEVEL_OF_WHOLE_QUOTAS};
use crate::types::ids::{AccountId, LeaseId, Payload, Subject};
use crate::types::limits::{VALUES_PER_QUOTA_LOCK, count};
use crate::types::outcome::{CommandResult, Rejection};
use crate::types::txn_effect::TxnEffect;

impl Operation {
    /// Returns the named holder that the operation would create if it does not exist.
    fn created_holder(&self) -> Option<&HolderId> {
        match self {
            Self::Acquire(acquire) => Some(&acquire.holder()?.id),
            Self::HandOver(hand_over) => Some(&hand_over.holder.as_ref()?.id),
            _ => None,
        }
    }

    /// Returns the leases or the session to charge if the request is new and accepted.
    fn counted(&self, level: u16) -> Vec<Subject> {
        match self {
            Self::Acquire(acquire) => {
                let claims = acquire.claims().iter().take(acquire.counted_leases(level));
                claims.map(|claim| Subject::Lease(claim.lease_id)).collect()
            }
            Self::HandOver(hand_over) => vec![Subject::Lease(hand_over.new_lease_id)],
            Self::OpenSession(open) => vec![Subject::Session(open.session_id)],
            Self::Transact(txn) => {
                let puts = txn.ops.iter().filter_map(TxnOp::put);
                puts.map(|put| Subject::Lease(put.lease_id)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the value or the ticks that the operation stores on its locks if it is accepted.
    fn stored_items(&self) -> Vec<QuotaItem> {
        match self {
            Self::SetValue { name, .. } => vec![QuotaItem::Value(name.clone())],
            Self::Acquire(acquire) if acquire.job_start().is_some() => {
                acquire.claims().iter().map(|claim| QuotaItem::Tick(claim.name.clone())).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Acquire {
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
    pub(crate) fn run_charged(
        &mut self,
        operation: &Operation,
        account: &Account,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        if let Some(limit) = self.exceeded_at(operation, account, ctx.level) {
            return Err(Rejection::OverQuota { limit });
        }

        // A holder, value or tick that exists already stays with the account that created it.
        let new_holder = self.new_holder(operation).map(|id| QuotaItem::Holder(id.clone().into()));
        let mut new_items = operation.stored_items();
        new_items.retain(|item| !self.exists(item));
        let subjects = operation.counted(ctx.level);

        ctx.new_lease = subjects.first().map(|first| (*first, account.id));
        let outcome = self.run_operation(operation, ctx);
        ctx.new_lease = None;

        // A rejected request has created nothing, and a duplicate nothing under its own ids.
        let subjects = subjects.into_iter().map(QuotaItem::from);
        for item in new_items.into_iter().chain(subjects).chain(new_holder) {
            if self.exists(&item) {
                self.charge(item, account.id);
            }
        }
        outcome
    }

    /// Returns the quota that the request would exceed now. A duplicate never exceeds a quota: it
    /// creates nothing, and its client needs the result of the original request.
    pub fn exceeded_quota(&self, operation: &Operation, account: &Account) -> Option<u64> {
        self.exceeded_at(operation, account, self.level)
    }

    /// Returns the most that a request could add to its account, or `None` if it is a duplicate.
    /// Freezes and builds are not included.
    pub fn demand(&self, operation: &Operation, account: AccountId) -> Option<AccountUsage> {
        if self.is_duplicate(operation, self.level) {
            return None;
        }

        let mut demand = AccountUsage::default();
        match operation {
            Operation::Acquire(acquire) => {
                demand.locks = count(acquire.counted_leases(self.level));
                demand.values = count(self.new_ticks(acquire));
            }
            Operation::OpenSession(_) => demand.sessions = 1,
            Operation::Transact(txn) => {
                demand.locks = count(self.new_leases(account, txn));
                demand.payload_bytes = count(self.payload_growth(txn));
            }
            Operation::SetValue { name, .. } => demand.values = self.value(name).is_none().into(),
            _ => {}
        }
        if self.new_holder(operation).is_some() {
            demand.sessions = 1;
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

    /// Returns the quota that the request would exceed under the rules of `level`.
    fn exceeded_at(&self, operation: &Operation, account: &Account, level: u16) -> Option<u64> {
        let usage = self.accounts.usage.get(&account.id).copied().unwrap_or_default();
        let limit = self
            .exceeded_sessions(operation, account, &usage)
            .or_else(|| self.exceeded_leases(operation, account, &usage, level))
            .or_else(|| self.exceeded_values(operation, account, &usage))?;
        if self.is_duplicate(operation, level) { None } else { Some(limit) }
    }

    /// Returns the quota of sessions if the request would exceed it. A named holder counts as a
    /// session.
    fn exceeded_sessions(
        &self,
        operation: &Operation,
        account: &Account,
        usage: &Usage,
    ) -> Option<u64> {
        let limit = u64::from(account.sessions_max?);
        let adds_session =
            matches!(operation, Operation::OpenSession(_)) || self.new_holder(operation).is_some();
        exceeded(limit, usage.sessions, usize::from(adds_session))
    }

    /// Returns the quota of leases if the request would exceed it. A hand-over never does.
    fn exceeded_leases(
        &self,
        operation: &Operation,
        account: &Account,
        usage: &Usage,
        level: u16,
    ) -> Option<u64> {
        let limit = u64::from(account.leases_max?);
        let counts_closed = level >= LEVEL_OF_WHOLE_QUOTAS;
        let used = usage.leases.saturating_add(if counts_closed { usage.closed } else { 0 });

        match operation {
            Operation::Acquire(acquire) => {
                let used = used.saturating_sub(self.counted_again(account.id, acquire, level));
                exceeded(limit, used.max(usage.leases), acquire.counted_leases(level))
            }
            Operation::Transact(txn) if counts_closed => {
                exceeded(limit, used, self.new_leases(account.id, txn))
            }
            Operation::Transact(txn) => {
                exceeded(limit, used, self.new_leases_at_level_4(account.id, txn))
            }
            _ => None,
        }
    }

    /// Returns the quota of values if the request would exceed it. A tick counts as a value.
    fn exceeded_values(
        &self,
        operation: &Operation,
        account: &Account,
        usage: &Usage,
    ) -> Option<u64> {
        let limit = u64::from(account.leases_max?).saturating_mul(count(VALUES_PER_QUOTA_LOCK));
        let added = match operation {
            Operation::SetValue { name, .. } => usize::from(self.value(name).is_none()),
            Operation::Acquire(acquire) => self.new_ticks(acquire),
            _ => 0,
        };
        exceeded(limit, usage.values, added)
    }

    fn new_holder<'a>(&self, operation: &'a Operation) -> Option<&'a HolderId> {
        operation.created_holder().filter(|id| !self.table.named.contains_key(id))
    }

    /// Returns how many leases of the request are already charged. A closed lock that is charged to
    /// the account is not counted a second time when the account requests it again.
    fn counted_again(&self, account: AccountId, request: &Acquire, level: u16) -> usize {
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

    fn is_duplicate(&self, operation: &Operation, level: u16) -> bool {
        self.by_request(operation.request_id()).is_some()
            || operation.counted(level).first().is_some_and(|first| self.is_known(*first))
            || match operation {
                Operation::Acquire(acquire) => self.duplicates_kept_leases(acquire),
                _ => false,
            }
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

/// Returns `limit` if the added amount does not fit. A request that adds nothing always fits, even
/// if the account is above a quota that was lowered.
fn exceeded(limit: u64, used: usize, added: usize) -> Option<u64> {
    let is_over = added > 0 && count(used.saturating_add(added)) > limit;
    is_over.then_some(limit)
}

fn usage_of(table: &Tables, item: &QuotaItem) -> Usage {
    let QuotaItem::Lease(lease_id) = item else { return Usage::of(item, None) };
    Usage::of(item, table.leases.get(lease_id).map(|entry| &entry.lease))
}
