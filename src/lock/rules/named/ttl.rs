//! The TTL of a named holder.
//!
//! A holder has one TTL, and every use of its name restarts it. Its clients are unaware of each
//! other: one job acquires a lock for a minute while another relies on a freeze that never expires.
//! Only an explicit TTL therefore applies to all leases of the holder. Any other request may
//! lengthen the TTL but not shorten it, and leases that must not expire are *pinned*, which exempts
//! them from the TTL.

use alloc::vec::Vec;

use crate::machine::Machine;
use crate::state::deadlines::DeadlineKind;
use crate::state::lease::Lease;
use crate::state::named_holder_table::NamedHolder;
use crate::state::row_key::RowKey;
use crate::types::command::Claim;
use crate::types::command::named::{HolderId, HolderRole, NewHolderTtl};
use crate::types::ids::LeaseId;
use crate::types::time::{HolderTtl, LeaseTime};

impl Machine {
    /// The holder of a lease, if its TTL applies to that lease.
    pub(crate) fn ttl_holder(&self, lease: &Lease) -> Option<&NamedHolder> {
        self.table.named.get(&lease.link().filter(|link| link.role.is_expiring())?.holder)
    }

    pub(crate) fn holder_ttl(&self, lease: &Lease) -> Option<HolderTtl> {
        self.ttl_holder(lease)?.row.ttl
    }

    /// The earliest time at which the TTL of its holder can end a kept lease.
    pub(crate) fn kept_until(&self, lease: &Lease) -> Option<LeaseTime> {
        self.ttl_holder(lease)?.lives_until(self.clock)
    }

    /// Restarts the TTL of a holder.
    pub(crate) fn extend_holder(&mut self, id: &HolderId, ttl: NewHolderTtl) {
        self.extend_holder_for(id, ttl, &[]);
    }

    /// Restarts the TTL of a holder on behalf of a request for the locks in `claims`.
    pub(super) fn extend_holder_for(&mut self, id: &HolderId, ttl: NewHolderTtl, claims: &[Claim]) {
        let Some(holder) = self.table.named.get(id) else { return };
        let before = holder.row.ttl;
        let after = match ttl {
            NewHolderTtl::Keep | NewHolderTtl::Exempt => before,
            NewHolderTtl::Never => None,
            NewHolderTtl::Default => before.or(Some(HolderTtl::DEFAULT)),
            NewHolderTtl::AtLeast(ttl) if self.has_other_expiring(holder, claims) => {
                before.max(Some(ttl))
            }
            NewHolderTtl::Ms(ttl) | NewHolderTtl::AtLeast(ttl) => Some(ttl),
        };
        if ttl.is_explicit() {
            self.set_pinned(id, false);
        } else if before.is_none() && after.is_some() {
            self.set_pinned(id, true);
        }
        let Some(holder) = self.table.named.get_mut(id) else { return };
        holder.row.ttl = after;
        holder.row.renewed_at = self.clock;
        self.dirty.changed(RowKey::Holder(id.clone().into()));
        self.index_holder(id);
    }

    /// Whether the TTL of a holder applies to a lease on a lock that `claims` does not name.
    fn has_other_expiring(&self, holder: &NamedHolder, claims: &[Claim]) -> bool {
        holder.leases().filter_map(|id| self.table.leases.get(&id)).any(|lease| {
            lease.role().is_some_and(HolderRole::is_expiring)
                && claims.iter().all(|claim| claim.name != lease.name)
        })
    }

    /// Pins or unpins all kept leases of a holder.
    fn set_pinned(&mut self, id: &HolderId, is_pinned: bool) {
        let Some(holder) = self.table.named.get(id) else { return };
        if (if is_pinned { holder.expiring_count } else { holder.pinned_count }) == 0 {
            return;
        }
        let changed = holder.leases().filter_map(|lease_id| {
            let role = self.table.leases.get(&lease_id)?.role()?;
            (role.is_kept() && role.is_pinned() != is_pinned)
                .then(|| (lease_id, HolderRole::kept(is_pinned, role.is_background())))
        });
        for (lease_id, role) in changed.collect::<Vec<(LeaseId, HolderRole)>>() {
            self.rewrite(lease_id, |lease| lease.set_role(role));
        }
    }

    /// Removes the TTL of a holder whose kept leases are all pinned, because it applies to nothing.
    pub(super) fn drop_unused_ttl(&mut self, id: &HolderId) {
        if let Some(holder) = self.table.named.get_mut(id)
            && holder.pinned_count > 0
            && holder.expiring_count == 0
            && holder.row.ttl.take().is_some()
        {
            self.dirty.changed(RowKey::Holder(id.clone().into()));
            self.index_holder(id);
        }
    }

    /// Updates the entry of a holder in the index of deadlines.
    pub(crate) fn index_holder(&mut self, id: &HolderId) {
        let Some(holder) = self.table.named.get_mut(id) else { return };
        let deadline = holder.deadline();
        if let Some(before) = core::mem::replace(&mut holder.indexed, deadline) {
            self.deadlines.remove(before, DeadlineKind::Holder(id.clone().into()));
        }
        if let Some(deadline) = deadline {
            self.deadlines.add(deadline, DeadlineKind::Holder(id.clone().into()));
        }
    }
}
