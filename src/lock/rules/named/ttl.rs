//! The TTL of a named holder.
//!
//! A holder has one TTL, and every use of its name restarts it. Its clients are unaware of each
//! other: one job acquires a lock for a minute while another relies on a freeze that never expires.
//! Only an explicit TTL therefore applies to all leases of the holder. Any other request may
//! lengthen the TTL but not shorten it, and leases that must not expire are *pinned*, which exempts
//! them from the TTL.
//!
//! One deadline per holder keeps each use of the name cheap. A TTL per lease would also change the
//! meaning of the released field `ttl_ms`.

use alloc::vec::Vec;

use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::lease::Lease;
use crate::state::named_holder_table::{HolderRow, NamedHolder};
use crate::types::command::Claim;
use crate::types::command::named::{HolderId, HolderRole, NewHolderTtl};
use crate::types::time::{HolderTtl, LeaseTime};

impl Machine {
    /// The holder of a lease, if its TTL applies to that lease.
    pub(crate) fn ttl_holder(&self, lease: &Lease) -> Option<&NamedHolder> {
        if lease.role()?.is_expiring() { self.holder_of_lease(lease) } else { None }
    }

    /// The TTL of a lease's holder, if it has one that applies to that lease.
    pub(crate) fn holder_ttl(&self, lease: &Lease) -> Option<HolderTtl> {
        self.ttl_holder(lease)?.row.ttl
    }

    /// The earliest time at which the TTL of its holder can end a persistent lease.
    pub(crate) fn persists_until(&self, lease: &Lease) -> Option<LeaseTime> {
        self.ttl_holder(lease)?.lives_until(self.now())
    }

    /// Restarts the TTL of a holder.
    pub(crate) fn extend_holder(&mut self, id: &HolderId, ttl: NewHolderTtl) {
        self.extend_holder_for(id, ttl, &[]);
    }

    /// Restarts the TTL of a holder on behalf of a request for the locks in `claims`.
    pub(super) fn extend_holder_for(&mut self, id: &HolderId, ttl: NewHolderTtl, claims: &[Claim]) {
        // A renewal by name may specify a holder that does not exist.
        let Some(holder) = self.named_holders().get(id) else { return };
        let old_ttl = holder.row.ttl;
        let new_ttl = match ttl {
            NewHolderTtl::Keep | NewHolderTtl::Exempt => old_ttl,
            NewHolderTtl::Never => None,
            NewHolderTtl::Default => old_ttl.or(Some(HolderTtl::DEFAULT)),
            // A request for one lock must not shorten the lifetime of another.
            NewHolderTtl::AtLeast(ttl) if self.has_other_expiring(holder, claims) => {
                old_ttl.max(Some(ttl))
            }
            NewHolderTtl::Ms(ttl) | NewHolderTtl::AtLeast(ttl) => Some(ttl),
        };

        // An explicit TTL applies to all persistent leases. Any other must spare those that were
        // acquired without expiry, so they are pinned, which exempts them from the holder's TTL.
        if ttl.is_explicit() {
            self.set_pinned(id, false);
        } else if old_ttl.is_none() && new_ttl.is_some() {
            self.set_pinned(id, true);
        }
        self.store_holder(id, HolderRow { ttl: new_ttl, renewed_at: self.now() });
    }

    /// Whether the TTL of a holder applies to a lease on a lock that `claims` does not name.
    fn has_other_expiring(&self, holder: &NamedHolder, claims: &[Claim]) -> bool {
        holder.leases().filter_map(|lease_id| self.live_lease(lease_id)).any(|lease| {
            lease.role().is_some_and(HolderRole::is_expiring)
                && claims.iter().all(|claim| claim.name != lease.name)
        })
    }

    /// Pins or unpins all persistent leases of a holder.
    fn set_pinned(&mut self, id: &HolderId, is_pinned: bool) {
        let Some(holder) = self.named_holders().get(id).must_exist() else { return };
        // Usually no lease has to change, and the counters save the scan.
        let change_count = if is_pinned { holder.expiring_count } else { holder.pinned_count };
        if change_count == 0 {
            return;
        }

        let mut new_roles = Vec::new();
        for lease_id in holder.leases() {
            let Some(lease) = self.live_lease(lease_id) else { continue };
            let Some(role) = lease.role().must_exist() else { continue };
            if role.is_persistent() && role.is_pinned() != is_pinned {
                new_roles.push((lease_id, HolderRole::persistent(is_pinned, role.is_background())));
            }
        }
        for (lease_id, role) in new_roles {
            self.rewrite_lease(lease_id, |lease| lease.set_role(role));
        }
    }

    /// Removes the TTL of a holder whose persistent leases are all pinned, because it applies to
    /// nothing.
    pub(super) fn drop_unused_ttl(&mut self, id: &HolderId) {
        // The holder may have been removed after a change at another lock.
        let Some(holder) = self.named_holders().get(id) else { return };
        let are_all_pinned = holder.pinned_count > 0 && holder.expiring_count == 0;
        if are_all_pinned && holder.row.ttl.is_some() {
            self.store_holder(id, HolderRow { ttl: None, ..holder.row });
        }
    }
}
