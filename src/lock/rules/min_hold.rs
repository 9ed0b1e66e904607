//! Minimum hold time: keeps a lock unavailable until the minimum has elapsed, even if the grant
//! ends earlier.
//!
//! For an exclusive grant the whole lock is closed. A shared grant or a grant of permits occupies
//! only part of the lock, and other clients may use the rest. That part is transferred to a
//! *placeholder*: a grant with the same owner and mode and a new token, which no client renews and
//! which expires by itself. All other rules treat it as an ordinary holder.

use alloc::collections::BTreeMap;

use crate::machine::{ApplyContext, Machine};
use crate::state::lease::{GrantState, Lease, LeaseExtras};
use crate::state::lock_table::Lock;
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::state::tables::LeaseEntry;
use crate::types::command::{Claim, LeaseLifetime, Mode};
use crate::types::feature_level::LEVEL_OF_PLACEHOLDERS;
use crate::types::ids::{AccountId, LeaseId, LockName, Metadata, Subject};
use crate::types::outcome::EndReason;
use crate::types::time::{LeaseTime, LockDelay};

/// The reason shown in the metadata of a placeholder.
const REASON: &str = "the rest of its minimum hold";

impl LeaseId {
    /// Derives the id of this lease's placeholder. It is as hard to guess as the original id.
    fn of_placeholder(self) -> Self {
        Self(!self.0)
    }
}

impl Machine {
    /// Whether the lock is closed at `now` only because of a minimum hold time, and not also
    /// because of a stored lock-delay.
    pub fn is_in_min_hold(&self, name: &LockName, now: LeaseTime) -> bool {
        let extras = self.table.locks.get(name).map(Lock::extras);
        extras
            .is_some_and(|extras| extras.minimum_until > Some(now) && extras.delay_until.is_none())
    }

    /// Whether the first holder of a lock is within its minimum hold time.
    pub fn is_held_for_minimum(&self, name: &LockName) -> bool {
        let first = self.table.locks.get(name).and_then(|lock| self.table.holders(lock).next());
        let lease = first.and_then(|(_, lease_id)| self.table.leases.get(&lease_id));
        lease.and_then(|it| it.minimum_end(EndReason::Released, self.level)) > Some(self.clock)
    }

    /// Records that the minimum hold of an ended lease keeps its lock closed until `until`.
    pub(crate) fn record_min_hold(&mut self, ended: &LeaseEntry, until: Option<LeaseTime>) {
        if let Some(lock) = self.table.locks.at_mut(ended.lock)
            && until > lock.extras().minimum_until
        {
            lock.update_extras(|extras| extras.minimum_until = until);
            self.dirty.changed(RowKey::Minimum(ended.name.clone()));
        }
    }

    /// Removes the stored end of the minimum hold.
    pub(crate) fn clear_min_hold(&mut self, name: &LockName) {
        if let Some(lock) = self.table.locks.get_mut(name)
            && lock.update_extras(|extras| extras.minimum_until.take()).is_some()
        {
            self.dirty.deleted(RowKey::Minimum(name.clone()));
        }
    }

    /// Whether the rest of this lease's minimum hold goes to a placeholder. Otherwise the lock is
    /// closed.
    pub(crate) fn gets_placeholder(
        &self,
        lease_id: LeaseId,
        lease: &Lease,
        ctx: &ApplyContext,
    ) -> bool {
        ctx.level >= LEVEL_OF_PLACEHOLDERS
            && lease.mode != Mode::Exclusive
            && self.tokens_left() > 0
            && !self.is_known(Subject::Lease(lease_id.of_placeholder()))
    }

    /// Transfers the share of a lease that has just ended to a placeholder, charged to the same
    /// account.
    pub(crate) fn grant_placeholder(
        &mut self,
        ended_id: LeaseId,
        ended: &Lease,
        account: Option<AccountId>,
        until: LeaseTime,
        ctx: &mut ApplyContext,
    ) {
        let Some(token) = self.next_token() else { return };
        let lease_id = ended_id.of_placeholder();
        let reason = BTreeMap::from([("reason".into(), REASON.into())]);
        let metadata = Metadata::try_from(reason).unwrap_or_default();
        let claim = Claim { lock_delay: LockDelay::NONE, ..ended.claim_for(lease_id) };
        let held = GrantState {
            expires_at: Some(until),
            ..self.new_grant_state(token, LeaseLifetime::Forever, None, ctx)
        };
        let extras = LeaseExtras { is_placeholder: true, ..LeaseExtras::default() }.boxed();
        let placeholder = Lease { metadata, extras, ..Lease::granted(&claim, &ended.owner, held) };
        self.start_grant(lease_id, placeholder, false, ctx);
        if let Some(account) = account {
            self.charge(QuotaItem::Lease(lease_id), account);
        }
    }
}
