//! Decides which grant of its holder a request or a waiter joins.
//!
//! The *anchor* is the held lease whose grant it would join:
//!
//! | name | anchor |
//! |---|---|
//! | explicit | the holder's kept lease on that lock, otherwise any lease of its commands |
//! | inherited | the holder's kept lease, otherwise the lease of an enclosing command |
//!
//! With an anchor, a request skips the queue and freezes. It still waits while the lock is in a
//! lock-delay. A request for any of several locks also waits while another command uses the lock,
//! because parallel jobs ask a pool for different resources.
//!
//! Without an anchor, a request competes for a grant of its own. Commands with an inherited name
//! can therefore give one holder several grants of a shared lock. All other leases of a holder on
//! one lock share one grant.

use crate::machine::Machine;
use crate::state::lease::{GrantState, Lease};
use crate::state::named_holder_table::{LeaseStatus, NamedHolder};
use crate::types::command::named::{HolderId, HolderRole};
use crate::types::command::{Acquire, Claim, Mode};
use crate::types::feature_level::LEVEL_OF_CHECKED_JOINS;
use crate::types::ids::{LeaseId, LockName};

impl Mode {
    /// Whether a grant in this mode gives at least what `requested` would.
    pub(super) fn covers(self, requested: Self) -> bool {
        match (self, requested) {
            (Self::Exclusive, _) | (Self::Shared, Self::Shared) => true,
            (Self::Permits(held), Self::Permits(requested)) => requested.count() <= held.count(),
            (Self::Shared | Self::Permits(_), _) => false,
        }
    }
}

impl Machine {
    /// A grant with which a holder has a lock.
    pub(crate) fn grant_of(&self, id: &HolderId, name: &LockName) -> Option<&GrantState> {
        self.held_by(self.table.named.get(id)?, name).next()?.held()
    }

    /// The kept and inside leases with which a holder has a lock, in the order of their ids.
    fn held_by<'a>(
        &'a self,
        holder: &'a NamedHolder,
        name: &LockName,
    ) -> impl Iterator<Item = &'a Lease> + use<'a> {
        let leases = holder.at(name, LeaseStatus::Holds);
        leases.filter_map(|lease_id| Some(&self.table.leases.get(&lease_id)?.lease))
    }

    /// The kept lease with which a holder has a lock.
    pub(crate) fn newest_kept(&self, holder: &NamedHolder, name: &LockName) -> Option<LeaseId> {
        let leases = holder.kept_at(name);
        leases.max_by_key(|id| self.table.leases.get(id).map(|lease| lease.acquired_at))
    }

    /// The kept lease that shares the grant of an inside lease.
    pub(crate) fn kept_beside(&self, lease: &Lease) -> Option<&Lease> {
        if !lease.is_inside() {
            return None;
        }
        let holder = self.table.named.get(lease.holder()?)?;
        let kept = self.table.leases.get(&self.newest_kept(holder, &lease.name)?)?;
        (kept.token() == lease.token()).then_some(&kept.lease)
    }

    /// The role of the lease that a request creates on one lock.
    pub(crate) fn role_for(&self, request: &Acquire, name: &LockName) -> Option<HolderRole> {
        let holder = request.holder()?;
        Some(match holder.role() {
            // The lock of an enclosing command is in use, so a pool request never joins it.
            HolderRole::Inherited { .. } if !request.is_any() => {
                let encloses = |id: &&LeaseId| self.holds_for(**id, &holder.id, name);
                let is_held = self.grant_of(&holder.id, name).is_some();
                let enclosing = is_held.then(|| holder.enclosing().iter().find(encloses));
                HolderRole::Inherited { enclosing: enclosing.flatten().copied() }
            }
            HolderRole::Inside if holder.only_if_held && self.level >= LEVEL_OF_CHECKED_JOINS => {
                HolderRole::JoinOnly
            }
            role => role,
        })
    }

    fn holds_for(&self, lease_id: LeaseId, id: &HolderId, name: &LockName) -> bool {
        let lease = self.table.leases.get(&lease_id);
        lease.is_some_and(|it| it.holder() == Some(id) && it.name == *name && it.held().is_some())
    }

    /// The anchor for a lease with this role, whatever mode that lease wants.
    pub(super) fn own_lease(
        &self,
        id: &HolderId,
        role: HolderRole,
        name: &LockName,
    ) -> Option<&Lease> {
        let holder = self.table.named.get(id)?;
        let lease = |lease_id: LeaseId| Some(&self.table.leases.get(&lease_id)?.lease);
        if let Some(kept) = self.newest_kept(holder, name) {
            return lease(kept);
        }
        if let HolderRole::Inherited { enclosing } = role {
            return lease(enclosing?);
        }
        let explicit = self.held_by(holder, name).find(|lease| !lease.is_inherited());
        explicit.or_else(|| self.held_by(holder, name).next())
    }

    /// The anchor for a lease in this mode. An inherited lease takes the mode of the grant when it
    /// joins. Other leases have that mode from the start.
    fn anchor(
        &self,
        id: &HolderId,
        role: HolderRole,
        name: &LockName,
        mode: Mode,
    ) -> Option<&Lease> {
        let fits =
            |own: &&Lease| own.mode == mode || (role.is_inherited() && own.mode.covers(mode));
        self.own_lease(id, role, name).filter(fits)
    }

    /// The anchor of a new claim.
    pub(crate) fn anchor_for(&self, request: &Acquire, claim: &Claim) -> Option<&Lease> {
        let id = &request.holder()?.id;
        self.anchor(id, self.role_for(request, &claim.name)?, &claim.name, claim.mode)
    }

    /// The anchor of a waiter.
    pub(crate) fn anchor_of(&self, waiter: &Lease) -> Option<&Lease> {
        self.anchor(waiter.holder()?, waiter.role()?, &waiter.name, waiter.mode)
    }

    /// The anchor of a new claim, if the claim can join it now.
    pub(crate) fn joined_by(&self, request: &Acquire, claim: &Claim) -> Option<&Lease> {
        let is_inside = request.holder()?.role().is_inside();
        let anchor = self.anchor_for(request, claim)?;
        self.is_joinable(anchor, is_inside && request.is_any()).then_some(anchor)
    }

    /// Whether a waiter can join its anchor now.
    pub(crate) fn may_join(&self, waiter: &Lease) -> bool {
        let needs_idle = waiter.is_inside() && waiter.is_any();
        self.anchor_of(waiter).is_some_and(|anchor| self.is_joinable(anchor, needs_idle))
    }

    fn is_joinable(&self, anchor: &Lease, needs_idle: bool) -> bool {
        if self.level < LEVEL_OF_CHECKED_JOINS {
            return true;
        }
        let lock = self.table.locks.get(&anchor.name);
        let is_in_use = || {
            let holder = anchor.holder().and_then(|id| self.table.named.get(id));
            holder.is_some_and(|it| self.held_by(it, &anchor.name).any(Lease::is_inside))
        };
        lock.is_some_and(|lock| lock.extras().closed_until.is_none())
            && !(needs_idle && is_in_use())
    }
}
