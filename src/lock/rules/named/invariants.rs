//! Checks the invariants of named holders, 20 to 22 in `lib.rs`.

use alloc::format;
use alloc::string::String;

use crate::invariants::ensure;
use crate::machine::Machine;
use crate::state::deadlines::DeadlineKind;
use crate::state::lease::Lease;
use crate::state::named_holder_table::{NamedHolder, NamedHolders};
use crate::types::command::named::{HolderId, HolderRole};
use crate::types::ids::LeaseId;

impl Machine {
    /// Rebuilds the named holders from the leases, and compares them with the stored ones.
    pub(crate) fn check_holders(&self) -> Result<(), String> {
        ensure(!self.has_changed_holders(), "a change of a named holder was not reconciled")?;

        let mut rebuilt_holders = NamedHolders::new();
        for (lease_id, lease) in self.leases().iter() {
            let Some(link) = lease.link() else { continue };
            let holder = rebuilt_holders.entry(link.holder.clone()).or_default();
            holder.insert(lease_id, &lease.name, lease.status(), link.role);
            self.check_named_lease(lease_id, lease).map_err(|violation| {
                format!("lease {lease_id:?} of {}: {violation}", lease.name)
            })?;
        }
        ensure(
            rebuilt_holders.keys().eq(self.named_holders().keys()),
            "a named holder has no lease, or a lease has no named holder",
        )?;

        for ((id, holder), mut rebuilt) in
            self.named_holders().iter().zip(rebuilt_holders.into_values())
        {
            // These fields are stored, and cannot be derived from the leases.
            rebuilt.row = holder.row;
            rebuilt.delay_until = holder.delay_until;
            // The entry in the index of deadlines must be the holder's current deadline.
            rebuilt.indexed = rebuilt.deadline();
            ensure(
                *holder == rebuilt,
                format_args!("named holder {}: lease index is inconsistent", id.name),
            )?;
            self.check_holder(id, holder)
                .map_err(|violation| format!("holder {}: {violation}", id.name))?;
        }
        Ok(())
    }

    /// Invariants 20 and 22.
    fn check_holder(&self, id: &HolderId, holder: &NamedHolder) -> Result<(), String> {
        if let Some(deadline) = holder.indexed {
            let due = DeadlineKind::Holder(id.clone().into());
            ensure(self.deadlines().contains(deadline, due), "deadline is not indexed")?;
        }
        ensure(holder.len() <= self.limits().leases_per_session_max, "too many leases")?;

        let are_all_pinned = holder.pinned_count > 0 && holder.expiring_count == 0;
        ensure(holder.row.ttl.is_none() || !are_all_pinned, "TTL applies to no lease")?;
        ensure(
            self.orphans(id).is_empty(),
            "a bound lease has outlived the leases that it was bound to",
        )
    }

    /// Checks that a named holder uses a lock in one mode and with one grant (invariant 21).
    /// Commands that inherited the name from their environment are independent, and exempt.
    fn check_named_lease(&self, lease_id: LeaseId, lease: &Lease) -> Result<(), String> {
        // A bound lease has a payload and ends with its named holder, but `holder` omits it.
        let is_bound = lease.holder().is_none();
        ensure(is_bound == lease.attached().is_some(), "payload and bound role do not match")?;
        // The rest applies only to persistent and command-scoped leases.
        let Some(id) = lease.holder() else { return Ok(()) };

        let has_mode = lease.is_inherited() || self.mode_of(id, &lease.name) == Some(lease.mode);
        ensure(has_mode, "named holder uses the lock in two modes")?;

        // A request that could join its holder's grants on enough locks must have been granted.
        let Some(held) = lease.held() else {
            let members = self.group_members(self.leases_of_request(&lease_id));
            let joinable = members.filter(|member| self.may_join(member)).count();
            return ensure(
                joinable < self.table().needed_by(lease_id),
                "waits for its own named holder",
            );
        };

        ensure(
            lease.role() != Some(HolderRole::JoinOnly),
            "is held without having joined a grant",
        )?;
        // The holder's grant is the one that a new command with its name would join.
        let token =
            self.own_lease(id, HolderRole::CommandScoped, &lease.name).and_then(Lease::token);
        ensure(
            lease.is_inherited() || token == Some(held.token),
            "named holder has two grants of the lock",
        )?;

        // An older persistent lease is replaced only once a client has received (claimed) the grant
        // of the newer one.
        if lease.is_persistent() && lease.is_claimed() {
            let is_only = self
                .claimed_persistent_leases(id, &lease.name)
                .iter()
                .all(|other| *other == lease_id);
            ensure(is_only, "named holder has two persistent leases on the lock")?;
        }
        Ok(())
    }
}
