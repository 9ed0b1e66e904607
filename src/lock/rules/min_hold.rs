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
use crate::state::quota_usage::QuotaItem;
use crate::types::command::{Claim, LeaseLifetime, Mode};
use crate::types::ids::{AccountId, LeaseId, LockName, Metadata, Subject};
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
        let Some(lock) = self.locks().get(name) else { return false };
        lock.extras().minimum_until > Some(now) && lock.extras().delay_until.is_none()
    }

    /// Whether the rest of this lease's minimum hold goes to a placeholder. Otherwise the lock is
    /// closed.
    pub(crate) fn gets_placeholder(
        &self,
        lease_id: LeaseId,
        lease: &Lease,
        ctx: &ApplyContext,
    ) -> bool {
        // A placeholder is a new grant, so it needs a token and an unused id.
        ctx.rules.grants_placeholders()
            && lease.mode != Mode::Exclusive
            && self.tokens_left() > 0
            && !self.is_known(Subject::Lease(lease_id.of_placeholder()))
    }

    /// Transfers the share of a lease that has just ended to a placeholder, charged to the same
    /// account.
    ///
    /// The placeholder is a grant without a client, which occupies that part of a shared lock or
    /// semaphore until the minimum hold time ends at `until`.
    pub(crate) fn grant_placeholder(
        &mut self,
        ended_id: LeaseId,
        ended: &Lease,
        account: Option<AccountId>,
        until: LeaseTime,
        ctx: &mut ApplyContext,
    ) {
        // Without a fencing token there can be no grant. The caller has checked that one is left,
        // so this return is only a safeguard.
        let Some(token) = self.next_token() else { return };
        let lease_id = ended_id.of_placeholder();

        let reason = BTreeMap::from([("reason".into(), REASON.into())]);
        let metadata = Metadata::try_from(reason).unwrap_or_default();
        // No client works under a placeholder, so its expiry must not close the lock.
        let claim = Claim { lock_delay: LockDelay::NONE, ..ended.claim_for(lease_id) };
        // `Forever` only means that the placeholder has no TTL and no session. Nobody renews it, so
        // its deadline is set directly.
        let options = None;
        let held = GrantState {
            expires_at: Some(until),
            ..self.new_grant_state(token, LeaseLifetime::Forever, options, ctx)
        };
        let extras = LeaseExtras { is_placeholder: true, ..LeaseExtras::default() }.boxed();
        let placeholder = Lease { metadata, extras, ..Lease::granted(&claim, &ended.owner, held) };

        let is_in_group = false;
        self.start_grant(lease_id, placeholder, is_in_group, ctx);
        if let Some(account) = account {
            self.charge(QuotaItem::Lease(lease_id), account);
        }
    }
}
