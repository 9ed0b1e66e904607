//! Quotas: what belongs to an account, and how much each account has.
//!
//! Only what [`Command::Charged`](crate::command::Command::Charged) created has an account. A lease
//! from before level 4 never counts. From level 5 on, an account also has what its leases leave
//! behind: locks that a lock-delay keeps closed, and values. Both have limits for the whole cluster.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec;
use alloc::vec::Vec;

use crate::command::named::{AcquireWith, HandOverTo, HolderId, TransactAs};
use crate::command::{
    Account, AcquireOnce, Change, Chargeable, Charged, HandOver, OpenSession, Step as TransactStep,
    Transact,
};
use crate::ids::{AccountId, LeaseId, LockName, RequestId, Subject, Value};
use crate::level::{LEVEL_OF_FAIR_QUOTAS, LEVEL_OF_WHOLE_QUOTAS};
use crate::limits::{VALUES_PER_QUOTA_LOCK, count};
use crate::lock_request::LockRequest;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Outcome, Rejection, Ruling};
use crate::row_key::RowKey;
use crate::transact::{KeyState, Passed};
use crate::usage::{Counted, Usage};

/// A [`Chargeable`] with one form for all acquires. The second field is the command that names a holder.
#[expect(clippy::large_enum_variant, reason = "it lives on the stack for one command")]
enum Demand<'a> {
    Locks(LockRequest<'a>, Option<&'a AcquireWith>),
    HandOver(&'a HandOver, Option<&'a HandOverTo>),
    Session(&'a OpenSession),
    Transact(&'a Transact, Option<&'a TransactAs>),
    Value { name: &'a LockName, lease_id: LeaseId, value: &'a Value },
}

impl<'a> Demand<'a> {
    fn of(request: &'a Chargeable) -> Self {
        match request {
            Chargeable::Acquire(it) => Self::Locks(it.into(), None),
            Chargeable::AcquireMany(it) => Self::Locks(it.into(), None),
            Chargeable::AcquireAs(it) => Self::Locks(it.as_ref().into(), None),
            Chargeable::AcquireWith(it) => Self::Locks(it.as_ref().into(), Some(it)),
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

    /// The named holder that the request opens if it does not exist.
    fn holder(&self) -> Option<&'a HolderId> {
        match self {
            Self::Locks(_, with) => (*with)?.holder.as_ref().map(|holder| &holder.id),
            Self::HandOver(_, to) => to.map(|to| &to.holder),
            Self::Session(_) | Self::Transact(..) | Self::Value { .. } => None,
        }
    }

    /// The leases or the session that count for the account if the request is new and accepted.
    fn counted(&self, level: u16) -> Vec<Subject> {
        match self {
            Self::Locks(it, _) => {
                let claims = it.claims().iter().take(it.counted_leases(level));
                claims.map(|claim| Subject::Lease(claim.lease_id)).collect()
            }
            Self::HandOver(it, _) => vec![Subject::Lease(it.new_lease_id)],
            Self::Session(it) => vec![Subject::Session(it.session_id)],
            Self::Transact(it, _) => {
                let puts = it.steps.iter().filter_map(TransactStep::put);
                puts.map(|put| Subject::Lease(put.lease_id)).collect()
            }
            Self::Value { .. } => Vec::new(),
        }
    }
}

impl LockRequest<'_> {
    /// How many of its leases count, from the first on. A request for any of several locks keeps only as many as it needs.
    fn counted_leases(&self, level: u16) -> usize {
        if self.is_any() && level >= LEVEL_OF_FAIR_QUOTAS {
            self.needed()
        } else {
            self.claims().len()
        }
    }
}

impl Machine {
    /// Runs a request within the quotas of its account.
    pub(crate) fn charged(&mut self, charged: &Charged, step: &mut ApplyStep) -> Ruling {
        let account = charged.account;
        let demand = Demand::of(&charged.request);
        if let Some(limit) = self.exceeded_at(charged, &demand, step.level) {
            return Err(Rejection::OverQuota { limit });
        }
        let new_holder = self.new_holder(&demand).map(|id| Counted::Holder(id.clone().into()));
        let outcome = match demand {
            Demand::Locks(_, Some(with)) => self.acquire_with(with, step),
            Demand::Locks(ref it, None) => match &charged.request {
                Chargeable::AcquireOnce(once) => self.charged_once(once, account.id, step),
                _ => self.acquire(it, step),
            },
            Demand::HandOver(it, to) => self.hand_over(it, to, step),
            Demand::Session(it) => self.open_session(it, step),
            Demand::Transact(_, Some(bound)) => self.transact_as(bound, step),
            Demand::Transact(it, None) => self.transact(it, None, step),
            Demand::Value { name, lease_id, value } => {
                let is_new = self.value(name).is_none();
                let outcome = self.set_value(name, lease_id, Some(value), step);
                if is_new && matches!(outcome, Ok(Outcome::ValueSet(Some(_)))) {
                    self.charge(Counted::Value(name.clone()), account.id);
                }
                outcome
            }
        };
        for created in demand.counted(step.level).into_iter().map(Counted::from).chain(new_holder) {
            if self.exists(&created) {
                self.charge(created, account.id);
            }
        }
        outcome
    }

    /// The quota that a new request would exceed at this moment. A repeat exceeds none: it creates
    /// nothing, and its client must learn what the first request did.
    pub fn exceeded_quota(&self, charged: &Charged) -> Option<u64> {
        self.exceeded_at(charged, &Demand::of(&charged.request), self.level)
    }

    fn exceeded_at(&self, charged: &Charged, demand: &Demand<'_>, level: u16) -> Option<u64> {
        let account = charged.account;
        self.exceeded_by(demand, account, level).or_else(|| {
            let Chargeable::AcquireOnce(once) = &charged.request else { return None };
            let limit = u64::from(account.leases_max?).saturating_mul(count(VALUES_PER_QUOTA_LOCK));
            let used = self.accounts.usage.get(&account.id).map_or(0, |usage| usage.values);
            let more = self.new_ticks(once);
            let is_over = more > 0 && count(used.saturating_add(more)) > limit;
            (is_over && !self.is_repeat(demand, level)).then_some(limit)
        })
    }

    /// Runs a start of a scheduled job, and charges the account for the ticks that it recorded.
    fn charged_once(&mut self, once: &AcquireOnce, id: AccountId, step: &mut ApplyStep) -> Ruling {
        let claims = once.asked.request.claims.iter();
        let mut new: Vec<Counted> = claims.map(|it| Counted::Tick(it.name.clone())).collect();
        new.retain(|tick| !self.exists(tick));
        let outcome = self.acquire_once(once, step);
        new.retain(|tick| self.exists(tick));
        for tick in new {
            self.charge(tick, id);
        }
        outcome
    }

    fn new_holder<'a>(&self, demand: &Demand<'a>) -> Option<&'a HolderId> {
        demand.holder().filter(|id| !self.table.named.contains_key(id))
    }

    fn exceeded_by(&self, demand: &Demand<'_>, account: Account, level: u16) -> Option<u64> {
        let usage = self.accounts.usage.get(&account.id).copied().unwrap_or_default();
        if let Some(limit) = self.new_holder(demand).and(account.sessions_max).map(u64::from)
            && count(usage.sessions) >= limit
            && !self.is_repeat(demand, level)
        {
            return Some(limit);
        }
        let is_whole = level >= LEVEL_OF_WHOLE_QUOTAS;
        let locks_max = account.leases_max.map(u64::from);
        let with_closed = usage.leases.saturating_add(if is_whole { usage.closed } else { 0 });
        let (limit, used, more) = match demand {
            Demand::HandOver(..) => return None,
            Demand::Session(_) => (u64::from(account.sessions_max?), usage.sessions, 1),
            Demand::Value { name, .. } => {
                let limit = locks_max?.saturating_mul(count(VALUES_PER_QUOTA_LOCK));
                (limit, usage.values, usize::from(self.value(name).is_none()))
            }
            Demand::Locks(it, _) => {
                let limit = locks_max?;
                let used = with_closed.saturating_sub(self.counted_again(account.id, it, level));
                (limit, used.max(usage.leases), it.counted_leases(level))
            }
            Demand::Transact(it, _) if is_whole => {
                (locks_max?, with_closed, self.new_leases(account.id, it))
            }
            Demand::Transact(it, _) => {
                (locks_max?, with_closed, self.new_leases_at_level_4(account.id, it))
            }
        };
        let is_over = more > 0 && count(used.saturating_add(more)) > limit;
        (is_over && !self.is_repeat(demand, level)).then_some(limit)
    }

    /// How many leases of a request count already: a lock that is closed for the account counts once, also while the
    /// account waits for it again.
    fn counted_again(&self, account: AccountId, request: &LockRequest<'_>, level: u16) -> usize {
        let claims = request.claims();
        let charged = claims
            .iter()
            .filter_map(|claim| self.accounts.charged.get(&Counted::Closed(claim.name.clone())));
        let closed = charged.filter(|other| **other == account).count();
        // A request that counts fewer leases than it names may end up with any of its locks.
        closed.saturating_add(request.counted_leases(level)).saturating_sub(claims.len())
    }

    /// By how many leases a transaction increases what the account has.
    fn new_leases(&self, account: AccountId, transact: &Transact) -> usize {
        let mut begun = 0_usize;
        let mut released = 0_usize;
        for step in &transact.steps {
            let is_own = match self.key_at(&step.name, &Passed::None) {
                KeyState::Held { lease_id, .. } => {
                    self.accounts.charged.get(&Counted::Lease(lease_id)) == Some(&account)
                }
                KeyState::Free | KeyState::Other(_) => false,
            };
            match (&step.change, is_own) {
                (Change::Put(_), false) => begun = begun.saturating_add(1),
                (Change::Release, true) => released = released.saturating_add(1),
                (Change::Put(_) | Change::Release | Change::Nothing | Change::Write { .. }, _) => {}
            }
        }
        begun.saturating_sub(released)
    }

    /// The leases that a transaction creates, by the rules before level 5: released ones make no room.
    fn new_leases_at_level_4(&self, account: AccountId, transact: &Transact) -> usize {
        // A put on a lock that the account holds replaces that lease, or leaves it.
        let puts = transact.steps.iter().filter(|step| step.put().is_some());
        puts.filter(|step| !self.is_held_by(account, step)).count()
    }

    fn is_repeat(&self, demand: &Demand<'_>, level: u16) -> bool {
        self.memory.by_request(demand.request_id()).is_some()
            || demand.counted(level).first().is_some_and(|first| self.is_known(*first))
            || matches!(demand, Demand::Locks(_, Some(with)) if self.repeats_kept(with))
    }

    /// Invariant 18.
    pub(crate) fn check_accounts(&self) -> Result<(), String> {
        let mut usage: BTreeMap<AccountId, Usage> = BTreeMap::new();
        for (charged, account) in &self.accounts.charged {
            if !self.exists(charged) {
                return Err(format!("{charged:?} counts and does not exist"));
            }
            let used = usage.entry(*account).or_default().of(charged);
            *used = used.saturating_add(1);
        }
        if usage == self.accounts.usage { Ok(()) } else { Err("quotas miscounted".to_string()) }
    }

    fn is_held_by(&self, account: AccountId, step: &TransactStep) -> bool {
        let lock = self.table.locks.get(&step.name);
        let holders = lock.into_iter().flat_map(|lock| self.table.holders(lock));
        let mut leases = holders.map(|(_, lease_id)| Counted::Lease(lease_id));
        leases.any(|lease| self.accounts.charged.get(&lease) == Some(&account))
    }

    /// Whether the lease holds or waits, the session is open, or the lock is closed or carries a value.
    pub(crate) fn exists(&self, counted: &Counted) -> bool {
        match counted {
            Counted::Lease(lease_id) => self.table.leases.contains_key(lease_id),
            Counted::Session(session_id) => self.sessions.open.contains_key(session_id),
            Counted::Closed(name) => {
                let lock = self.table.locks.get(name);
                lock.is_some_and(|lock| lock.rare().closed_until.is_some())
            }
            Counted::Holder(id) => self.table.named.contains_key(id),
            Counted::Tick(name) => self.last_tick(name).is_some(),
            Counted::Value(name) => self.value(name).is_some(),
        }
    }

    pub(crate) fn charge(&mut self, counted: Counted, account: AccountId) {
        let row = RowKey::account_of(&counted);
        if self.accounts.charge(counted, account) {
            self.changes.created(row);
        }
    }

    /// Takes what has ended off its account, and returns that.
    pub(crate) fn discharge(&mut self, counted: &Counted) -> Option<AccountId> {
        let account = self.accounts.discharge(counted)?;
        self.changes.deleted(RowKey::account_of(counted));
        Some(account)
    }
}
