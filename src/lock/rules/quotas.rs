//! Quota enforcement.
//!
//! Quotas are counted in the replicated state, so they apply across the whole cluster. Only objects
//! created by a command with an [`Account`] belong to that account; a lease from before level 4
//! never counts.
//!
//! Closed locks and values outlive their lease and have cluster-wide limits, which one client could
//! otherwise exhaust. From level 5 on, they are charged to the account too.

use alloc::vec;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::rules::txn::{BypassedFreezes, KeyState, bytes_of};
use crate::state::lock_table::Lock;
use crate::state::quota_usage::{AccountUsage, QuotaItem, Usage};
use crate::types::command::named::HolderId;
use crate::types::command::{Account, Acquire, Mutation, Operation, Txn, TxnOp};
use crate::types::ids::{AccountId, LeaseId, LockName, Subject};
use crate::types::level_rules::Rules;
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
    fn created_subjects(&self, rules: Rules) -> Vec<Subject> {
        match self {
            Self::Acquire(acquire) => {
                let claims = acquire.claims().iter().take(acquire.counted_leases(rules));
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
    fn counted_leases(&self, rules: Rules) -> usize {
        if self.is_any() && rules.charges_only_needed_locks() {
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
        let exceeded_quota = self.exceeded_under(operation, account, ctx.rules);
        if let Some(limit) = exceeded_quota {
            return Err(Rejection::OverQuota { limit });
        }

        // A named holder, a value or a tick (the record of a scheduled run) that exists already
        // stays with the account that created it.
        let new_holder = self.new_holder(operation).map(|id| QuotaItem::Holder(id.clone().into()));
        let mut new_items = operation.stored_items();
        new_items.retain(|item| !self.exists(item));
        let subjects = operation.created_subjects(ctx.rules);

        // `subjects` are the leases or the session that the request would create. They are charged
        // only below, but a build number that a new lease stores needs its account now. Only a
        // request for a single lock can have a build number, so the first subject is enough. If
        // that is a session, it matches no lease and has no effect.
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
        self.exceeded_under(operation, account, self.rules())
    }

    /// Returns the most that a request could add to its account, or `None` if it is a duplicate.
    /// The leader skips its checks for a duplicate, whose client needs the original result. Freezes
    /// and builds are not included: the leader reserves a new freeze separately, and build numbers
    /// are evicted at their limit.
    pub fn demand(&self, operation: &Operation, account: AccountId) -> Option<AccountUsage> {
        if self.is_duplicate(operation, self.rules()) {
            return None;
        }

        let mut demand = AccountUsage::default();
        match operation {
            Operation::Acquire(acquire) => {
                demand.locks = count(acquire.counted_leases(self.rules()));
                // A tick, which is a lock's record of a scheduled run, counts as a value.
                demand.values = count(self.new_ticks(acquire));
            }
            Operation::OpenSession(_) => demand.sessions = 1,
            Operation::Transact(txn) => {
                demand.locks = count(self.new_leases(account, txn));
                demand.payload_bytes = count(self.payload_growth(account, txn));
            }
            // Replacing a value adds none.
            Operation::SetValue { name, .. } => demand.values = self.value(name).is_none().into(),
            _ => {}
        }
        // A named holder counts as a session.
        if self.new_holder(operation).is_some() {
            demand.sessions = 1;
        }
        Some(demand)
    }

    /// Returns the net number of payload bytes that a transaction adds to the account.
    fn payload_growth(&self, account: AccountId, txn: &Txn) -> usize {
        let mut old_bytes = 0_usize;
        let mut new_bytes = 0_usize;
        for op in &txn.ops {
            // Freezes affect only whether a lock without holders is free, so no bypass matters
            // here.
            let old_payload = match self.key_at(&op.name, &BypassedFreezes::None) {
                KeyState::Held { attached, .. } => Some(&attached.payload),
                // `Other` is a lock that is unavailable, but has no payload.
                KeyState::Free | KeyState::Other(_) => None,
            };
            let effect = op.mutation.effect(old_payload);
            let new_payload = match effect {
                TxnEffect::Grant(put) => Some(&put.payload),
                TxnEffect::Write { payload, .. } => payload.or(old_payload),
                TxnEffect::Nothing => old_payload,
                TxnEffect::Release => None,
            };
            new_bytes = new_bytes.saturating_add(bytes_of(new_payload));

            // Ending the lease of another account frees none of this account's bytes.
            let ends_lease = matches!(effect, TxnEffect::Grant(_) | TxnEffect::Release);
            if !ends_lease || self.is_held_by(account, &op.name) {
                old_bytes = old_bytes.saturating_add(bytes_of(old_payload));
            }
        }
        new_bytes.saturating_sub(old_bytes)
    }

    /// Returns the quota that the request would exceed under these rules.
    fn exceeded_under(
        &self,
        operation: &Operation,
        account: &Account,
        rules: Rules,
    ) -> Option<u64> {
        let usage = self.accounts().usage.get(&account.id).copied().unwrap_or_default();
        let limit = self
            .exceeded_sessions(operation, account, &usage)
            .or_else(|| self.exceeded_leases(operation, account, &usage, rules))
            .or_else(|| self.exceeded_values(operation, account, &usage))?;

        // Most requests are within their quotas, so the search for a duplicate comes last.
        if self.is_duplicate(operation, rules) { None } else { Some(limit) }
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

    /// Returns the quota of leases if the request would exceed it. A hand-over, which replaces one
    /// lease with another, is not checked.
    fn exceeded_leases(
        &self,
        operation: &Operation,
        account: &Account,
        usage: &Usage,
        rules: Rules,
    ) -> Option<u64> {
        let limit = u64::from(account.leases_max?);
        // A lock that a lost lease has left closed counts like that lease, or one account could
        // exhaust the cluster's limit. Older feature levels do not count it.
        let closed = if rules.charges_closed_locks() { usage.closed } else { 0 };

        match operation {
            Operation::Acquire(acquire) => {
                let closed = closed.saturating_sub(self.counted_again(account.id, acquire, rules));
                let used = usage.leases.saturating_add(closed);
                let added = acquire.counted_leases(rules);
                exceeded(limit, used, added)?;

                // A pipeline at its quota must still be able to run a command under a lock that it
                // has, for example to roll back. Twice the quota allows one command for each lock.
                if rules.joins_beyond_quota() && self.only_joins(acquire) {
                    exceeded(limit.saturating_mul(2), used, added)?;
                }
                Some(limit)
            }
            Operation::Transact(txn) => {
                // The leases that a transaction releases offset its new ones, from feature level 5
                // on.
                let added = if rules.offsets_released_leases() {
                    self.new_leases(account.id, txn)
                } else {
                    self.new_leases_at_level_4(account.id, txn)
                };
                exceeded(limit, usage.leases.saturating_add(closed), added)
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

    /// Returns the named holder that the operation would create, unless it exists.
    fn new_holder<'a>(&self, operation: &'a Operation) -> Option<&'a HolderId> {
        let id = operation.created_holder()?;
        if self.named_holders().contains_key(id) { None } else { Some(id) }
    }

    /// Returns how many leases of the request are already charged. A closed lock that is charged to
    /// the account is not counted a second time when the account requests it again.
    fn counted_again(&self, account: AccountId, request: &Acquire, rules: Rules) -> usize {
        let claims = request.claims();
        let items = claims.iter().map(|claim| QuotaItem::Closed(claim.name.clone()));
        let own_closed = items.filter(|item| self.charged_to(item) == Some(account)).count();

        // An any-of request may end up with any of its locks, so assume the worst case.
        own_closed.saturating_add(request.counted_leases(rules)).saturating_sub(claims.len())
    }

    /// Returns the net number of leases that a transaction adds to the account.
    fn new_leases(&self, account: AccountId, txn: &Txn) -> usize {
        let mut created = 0_usize;
        let mut released = 0_usize;
        for op in &txn.ops {
            let is_own = match self.key_at(&op.name, &BypassedFreezes::None) {
                KeyState::Held { lease_id, .. } => {
                    self.charged_to(&QuotaItem::Lease(lease_id)) == Some(account)
                }
                KeyState::Free | KeyState::Other(_) => false,
            };

            // A put on a lock that the account already holds replaces or keeps that lease.
            if op.put().is_some() && !is_own {
                created = created.saturating_add(1);
            } else if matches!(op.mutation, Mutation::Release) && is_own {
                released = released.saturating_add(1);
            }
        }
        created.saturating_sub(released)
    }

    /// Returns the number of leases that a transaction creates. Before level 5, leases that the
    /// transaction releases are not subtracted.
    fn new_leases_at_level_4(&self, account: AccountId, txn: &Txn) -> usize {
        // A put on a lock that the account already holds replaces or keeps that lease.
        let puts = txn.ops.iter().filter(|op| op.put().is_some());
        puts.filter(|op| !self.accounts_of_holders(&op.name).any(|id| id == Some(account))).count()
    }

    /// Whether the operation repeats an earlier one: by its request id, by the id of its first
    /// lease or its session, or by the name of its holder.
    fn is_duplicate(&self, operation: &Operation, rules: Rules) -> bool {
        if self.by_request(operation.request_id()).is_some() {
            return true;
        }
        if operation.created_subjects(rules).first().is_some_and(|first| self.is_known(*first)) {
            return true;
        }
        matches!(operation, Operation::Acquire(acquire) if self.duplicates_persistent_leases(acquire))
    }

    /// Returns the account of a lease, which may be the one that the current command is creating.
    pub(crate) fn account_of(&self, lease_id: LeaseId, ctx: &ApplyContext) -> Option<AccountId> {
        if let Some(account) = self.charged_to(&QuotaItem::Lease(lease_id)) {
            return Some(account);
        }
        match ctx.new_lease {
            Some((subject, account)) if subject == Subject::Lease(lease_id) => Some(account),
            Some(_) | None => None,
        }
    }

    /// Whether the lock is held by a lease that is charged to the account. This is meant for leases
    /// with a payload, which are exclusive, so it examines only the first of many shared holders.
    pub fn is_held_by(&self, account: AccountId, name: &LockName) -> bool {
        self.accounts_of_holders(name).next().flatten() == Some(account)
    }

    fn accounts_of_holders(&self, name: &LockName) -> impl Iterator<Item = Option<AccountId>> {
        let holders = self.table().holders(self.locks().get(name).unwrap_or(Lock::free()));
        holders.map(|(_, lease_id)| self.charged_to(&QuotaItem::Lease(lease_id)))
    }

    /// Whether the item exists in the current state.
    pub(crate) fn exists(&self, item: &QuotaItem) -> bool {
        match item {
            QuotaItem::Lease(lease_id) => self.leases().contains_key(lease_id),
            QuotaItem::Session(session_id) => self.sessions().open.contains_key(session_id),
            QuotaItem::Closed(name) => {
                let lock = self.locks().get(name);
                lock.is_some_and(|lock| lock.extras().closed_until.is_some())
            }
            QuotaItem::Holder(id) => self.named_holders().contains_key(id),
            QuotaItem::Tick(name) => self.last_tick(name).is_some(),
            QuotaItem::Value(name) => self.value(name).is_some(),
            QuotaItem::Build(sequence) => {
                self.newest_build_of(&sequence.name, sequence.pipeline.as_ref()).is_some()
            }
        }
    }
}

/// Returns `limit` if the added amount does not fit. A request that adds nothing always fits, even
/// if the account is above a quota that was lowered.
fn exceeded(limit: u64, used: usize, added: usize) -> Option<u64> {
    let is_over = added > 0 && count(used.saturating_add(added)) > limit;
    if is_over { Some(limit) } else { None }
}
