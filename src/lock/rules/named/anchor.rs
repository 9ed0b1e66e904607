//! Decides which grant of its holder a request or a waiter joins.
//!
//! The *anchor* is the held lease whose grant it would join:
//!
//! | name | anchor |
//! |---|---|
//! | explicit | the holder's persistent lease on that lock, otherwise any lease of its commands |
//! | inherited | the holder's persistent lease, otherwise the lease of an enclosing command |
//!
//! A command on a [kept](crate::rules::failure) grant is an anchor only for the commands that it
//! encloses.
//!
//! With an anchor, a request skips the queue and freezes. It still waits while the lock is in a
//! lock-delay. A request for any of several locks also waits while another command uses the lock,
//! because parallel jobs ask a pool for different resources.
//!
//! Without an anchor, a request competes for a grant of its own. Commands with an inherited name
//! can therefore give one holder several grants of a shared lock. All other leases of a holder on
//! one lock share one grant.
//!
//! The client cannot decide this: if it read the holder first, it would race with parallel jobs. An
//! inherited lease that joins nothing still belongs to the holder, so that nested commands can join
//! it and a release by name finds it.

use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::lease::{GrantState, Lease};
use crate::state::named_holder_table::{LeaseStatus, NamedHolder};
use crate::types::command::named::{AsHolder, HolderId, HolderRole};
use crate::types::command::{Acquire, Claim, Mode};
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
        let holder = self.named_holders().get(id)?;
        self.held_by(holder, name).next()?.held().must_exist()
    }

    /// The persistent and command-scoped leases with which a holder has a lock, in the order of
    /// their ids.
    fn held_by<'a>(
        &'a self,
        holder: &'a NamedHolder,
        name: &LockName,
    ) -> impl Iterator<Item = &'a Lease> + use<'a> {
        let leases = holder.at(name, LeaseStatus::Holds);
        leases.filter_map(|lease_id| Some(&self.live_lease(lease_id)?.lease))
    }

    /// The persistent lease with which a holder has a lock.
    pub(crate) fn newest_persistent_lease(
        &self,
        holder: &NamedHolder,
        name: &LockName,
    ) -> Option<LeaseId> {
        let leases = holder.persistent_at(name);
        leases.max_by_key(|lease_id| self.live_lease(*lease_id).map(|lease| lease.acquired_at))
    }

    /// The persistent lease that shares the grant of a command-scoped lease.
    pub(crate) fn persistent_lease_beside(&self, lease: &Lease) -> Option<&Lease> {
        if !lease.is_command_scoped() {
            return None;
        }
        let persistent_id =
            self.newest_persistent_lease(self.holder_of_lease(lease)?, &lease.name)?;
        let persistent = self.live_lease(persistent_id)?;

        // The lease may still be waiting, or have an inherited name and a grant of its own.
        if persistent.token() == lease.token() { Some(persistent) } else { None }
    }

    /// The role of the lease that a request creates on one lock; `None` without a named holder.
    pub(crate) fn role_for(&self, request: &Acquire, name: &LockName) -> Option<HolderRole> {
        let holder = request.holder()?;
        Some(match holder.role() {
            // The lock of an enclosing command is in use, so a pool request never joins it.
            HolderRole::Inherited { .. } if !request.is_any() => {
                HolderRole::Inherited { enclosing: self.enclosing_lease(holder, name) }
            }
            HolderRole::CommandScoped if holder.only_if_held && self.rules().checks_joins() => {
                HolderRole::JoinOnly
            }
            role => role,
        })
    }

    /// Returns the lease with which an enclosing command holds a lock, if one does.
    fn enclosing_lease(&self, holder: &AsHolder, name: &LockName) -> Option<LeaseId> {
        // One lookup rules out all enclosing commands if the holder does not have the lock.
        self.grant_of(&holder.id, name)?;

        // The ids come from the client, so they may be those of any lease, or of none.
        holder.enclosing().iter().copied().find(|lease_id| {
            let Some(lease) = self.leases().get(lease_id) else { return false };
            lease.holder() == Some(&holder.id) && lease.name == *name && lease.held().is_some()
        })
    }

    /// Returns the anchor for a lease with this role, whatever mode that lease wants.
    pub(super) fn own_lease(
        &self,
        id: &HolderId,
        role: HolderRole,
        name: &LockName,
    ) -> Option<&Lease> {
        // A holder does not exist before its first request is accepted.
        let holder = self.named_holders().get(id)?;
        // A persistent lease outlives the holder's commands, and every role may join it.
        if let Some(persistent_id) = self.newest_persistent_lease(holder, name) {
            return Some(self.live_lease(persistent_id)?);
        }

        // A command that only inherited the name from its environment is independent of parallel
        // ones. It joins only the command that encloses it, unless that has ended, or has failed
        // and left its lease to keep the lock (`is_kept`).
        if let HolderRole::Inherited { enclosing } = role {
            let lease = self.leases().get(&enclosing?)?;
            return if lease.is_kept() { None } else { Some(lease) };
        }

        // The leases with an explicit name share one grant, so prefer that. Otherwise join an
        // inherited command, unless its grant is kept after a failure.
        let explicit = self.held_by(holder, name).find(|lease| !lease.is_inherited());
        explicit.or_else(|| {
            self.held_by(holder, name).find(|lease| self.kept_lease_beside(lease).is_none())
        })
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
        let anchor = self.own_lease(id, role, name)?;
        let fits = anchor.mode == mode || (role.is_inherited() && anchor.mode.covers(mode));
        if fits { Some(anchor) } else { None }
    }

    /// The anchor of a new claim.
    pub(crate) fn anchor_for(&self, request: &Acquire, claim: &Claim) -> Option<&Lease> {
        let id = &request.holder()?.id;
        self.anchor(id, self.role_for(request, &claim.name)?, &claim.name, claim.mode)
    }

    /// Whether a request can create only leases that join grants of its holder.
    pub(crate) fn only_joins(&self, request: &Acquire) -> bool {
        let Some(holder) = request.holder() else { return false };
        if holder.only_if_held {
            return true;
        }

        // A pool request gets another lock if those of its holder are in use.
        !request.is_any()
            && request.claims().iter().all(|claim| {
                let role = self.role_for(request, &claim.name);
                role.is_some_and(|role| self.own_lease(&holder.id, role, &claim.name).is_some())
            })
    }

    /// The anchor of a waiter.
    pub(crate) fn anchor_of(&self, waiter: &Lease) -> Option<&Lease> {
        self.anchor(waiter.holder()?, waiter.role()?, &waiter.name, waiter.mode)
    }

    /// The anchor of a new claim, if the claim can join it now.
    pub(crate) fn joined_by(&self, request: &Acquire, claim: &Claim) -> Option<&Lease> {
        let needs_idle = request.holder()?.role().is_command_scoped() && request.is_any();
        let anchor = self.anchor_for(request, claim)?;
        if self.is_joinable(anchor, needs_idle) { Some(anchor) } else { None }
    }

    /// Whether a waiter can join its anchor now.
    pub(crate) fn may_join(&self, waiter: &Lease) -> bool {
        let needs_idle = waiter.is_command_scoped() && waiter.is_any();
        self.anchor_of(waiter).is_some_and(|anchor| self.is_joinable(anchor, needs_idle))
    }

    /// Whether a lease can join the grant of its anchor now. With `needs_idle`, no command of the
    /// holder may be using the lock.
    fn is_joinable(&self, anchor: &Lease, needs_idle: bool) -> bool {
        if !self.rules().checks_joins() {
            return true;
        }

        // During a lock-delay, a lost command of the holder may still be working.
        let Some(lock) = self.locks().get(&anchor.name).must_exist() else { return false };
        if lock.extras().closed_until.is_some() {
            return false;
        }

        if needs_idle && let Some(holder) = self.holder_of_lease(anchor) {
            return !self.held_by(holder, &anchor.name).any(Lease::is_command_scoped);
        }
        true
    }
}
