//! Minimum holds: what a holder had stays taken until its minimum is over, even if its grant ends before.
//!
//! An exclusive holder had the whole lock, so the lock closes. A shared holder or a holder of permits had a part, and others
//! may use the remainder. That part passes to a *placeholder*: a grant of the same owner and mode, with a new token, which no
//! client renews. For all other rules it is an ordinary holder.

use alloc::collections::BTreeMap;

use crate::command::{Claim, Mode};
use crate::ids::{AccountId, LeaseId, LockName, Metadata, Subject};
use crate::lease::{Held, Lease, More};
use crate::level::LEVEL_OF_KEPT_PARTS;
use crate::lock_request::LockRequest;
use crate::locks::Lock;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::EndReason;
use crate::row_key::RowKey;
use crate::table::Seat;
use crate::time::{LeaseTime, LockDelay};
use crate::usage::Counted;

/// What others read as the reason of a placeholder.
const REASON: &str = "the rest of its minimum hold";

impl LeaseId {
    /// The id of the placeholder that follows this lease. It is as secret as this one.
    fn of_placeholder(self) -> Self {
        Self(!self.0)
    }
}

impl Machine {
    /// Whether a lock is closed at that moment because the minimum hold time of a grant is not
    /// over, and for no other reason that the lock has stored.
    pub fn is_in_shortest_hold(&self, name: &LockName, now: LeaseTime) -> bool {
        let rare = self.table.locks.get(name).map(Lock::rare);
        rare.is_some_and(|rare| rare.minimum_until > Some(now) && rare.delay_until.is_none())
    }

    /// Whether the first holder of a lock is within its minimum hold time.
    pub fn is_held_for_minimum(&self, name: &LockName) -> bool {
        let first = self.table.locks.get(name).and_then(|lock| self.table.holders(lock).next());
        let lease = first.and_then(|(_, lease_id)| self.table.leases.get(&lease_id));
        lease.and_then(|it| it.minimum_end(EndReason::Released, self.level)) > Some(self.clock)
    }

    /// Notes that the shortest hold of an ended lease keeps its lock closed until then.
    pub(crate) fn note_minimum(&mut self, ended: &Seat, until: Option<LeaseTime>) {
        if let Some(lock) = self.table.locks.at_mut(ended.lock)
            && until > lock.rare().minimum_until
        {
            lock.change_rare(|rare| rare.minimum_until = until);
            self.changes.changed(RowKey::Minimum(ended.name.clone()));
        }
    }

    /// Forgets that a shortest hold closed the lock.
    pub(crate) fn forget_minimum(&mut self, name: &LockName) {
        if let Some(lock) = self.table.locks.get_mut(name)
            && lock.change_rare(|rare| rare.minimum_until.take()).is_some()
        {
            self.changes.deleted(RowKey::Minimum(name.clone()));
        }
    }

    /// Whether a placeholder keeps the minimum hold of this lease. Otherwise its lock closes.
    pub(crate) fn gets_placeholder(
        &self,
        lease_id: LeaseId,
        lease: &Lease,
        step: &ApplyStep,
    ) -> bool {
        step.level >= LEVEL_OF_KEPT_PARTS
            && lease.mode != Mode::Exclusive
            && self.tokens_left() > 0
            && !self.is_known(Subject::Lease(lease_id.of_placeholder()))
    }

    /// Grants the part of a lease that has just ended to a placeholder, which counts for the same account.
    pub(crate) fn grant_placeholder(
        &mut self,
        ended_id: LeaseId,
        ended: &Lease,
        account: Option<AccountId>,
        until: LeaseTime,
        step: &mut ApplyStep,
    ) {
        let Some(token) = self.next_token() else { return };
        let lease_id = ended_id.of_placeholder();
        let reason = BTreeMap::from([("reason".into(), REASON.into())]);
        let metadata = Metadata::try_from(reason).unwrap_or_default();
        let claim = Claim { lock_delay: LockDelay::NONE, ..ended.claim_for(lease_id) };
        let request = LockRequest::plain(claim, &ended.owner, &metadata);
        let held =
            Held { expires_at: Some(until), ..self.fresh_hold(token, request.term, None, step) };
        self.begin_grant(&request, Some(More::Placeholder), held, false, step);
        if let Some(account) = account {
            self.charge(Counted::Lease(lease_id), account);
        }
    }
}
