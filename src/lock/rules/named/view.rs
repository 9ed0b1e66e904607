//! Builds the view of a named holder that its own clients receive.

use alloc::vec::Vec;

use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::lease::LeaseState;
use crate::state::named_holder_table::LeaseStatus;
use crate::types::command::LeaseLifetime;
use crate::types::command::named::{HolderId, HolderRole};
use crate::types::ids::{LeaseId, LockName, Metadata};
use crate::types::outcome::named::{HolderLease, HolderView, HolderWait};
use crate::types::time::{HolderTtl, LeaseTime, MaxHold, MinHold};

/// One held or waiting lease of a named holder, for decisions on this node.
#[derive(Debug, Clone, Copy)]
pub struct HolderEntry<'a> {
    /// The lease.
    pub lease_id: LeaseId,
    /// The lock.
    pub name: &'a LockName,
    /// The kind of the lease.
    pub role: HolderRole,
    /// Whether it holds the lock. Otherwise it waits.
    pub is_held: bool,
    /// Its own TTL, or that of the holder if it applies.
    pub ttl_ms: Option<u64>,
    /// The metadata of its latest request.
    pub metadata: &'a Metadata,
}

/// The options that determine how long a lease can keep its lock closed, for decisions on this
/// node.
#[derive(Debug, Clone, Copy)]
pub struct LeaseLimits {
    /// Its own TTL, or that of its session or named holder.
    pub ttl_ms: Option<u64>,
    /// The maximum hold time, counted from the grant.
    pub max_hold_ms: Option<u64>,
    /// The end of the maximum hold time; `None` while the lease waits.
    pub latest_end: Option<LeaseTime>,
    /// The minimum hold time, or 0.
    pub min_hold_ms: u64,
    /// The lock-delay, or 0.
    pub lock_delay_ms: u64,
    /// Whether it is a freeze, or a persistent lease of a named holder.
    pub is_freeze_or_persistent: bool,
}

impl Machine {
    /// The limits of a held or waiting lease.
    pub fn lease_limits(&self, lease_id: LeaseId) -> Option<LeaseLimits> {
        let lease = self.leases().get(&lease_id)?;
        let ttl_ms = match lease.lifetime {
            LeaseLifetime::Ttl(ttl) => Some(ttl.ms()),
            // A lease without its own TTL may still expire with its named holder.
            LeaseLifetime::Forever => self.holder_ttl(lease).map(HolderTtl::ms),
            LeaseLifetime::Session(session_id) => {
                self.sessions().get(session_id).must_exist().map(|session| session.ttl.ms())
            }
        };
        let max_hold = lease.options().and_then(|options| options.max_hold);
        let min_hold = lease.options().and_then(|options| options.min_hold);

        Some(LeaseLimits {
            ttl_ms,
            max_hold_ms: max_hold.map(MaxHold::ms),
            latest_end: lease.latest_end(),
            min_hold_ms: min_hold.map_or(0, MinHold::ms),
            lock_delay_ms: lease.lock_delay.ms(),
            is_freeze_or_persistent: lease.name.frozen().is_some() || lease.is_persistent(),
        })
    }

    /// All leases of a holder. The list is empty if the holder does not exist.
    pub fn holder_entries(&self, id: &HolderId) -> Vec<HolderEntry<'_>> {
        let Some(holder) = self.named_holders().get(id) else { return Vec::new() };

        let mut entries = Vec::with_capacity(holder.len());
        for lease_id in holder.all() {
            let Some(lease) = self.live_lease(lease_id) else { continue };
            let Some(role) = lease.role().must_exist() else { continue };
            // The holder's TTL applies only to the role `Persistent`, whose lease outlives its
            // client and lasts while the holder is in use.
            let ttl_ms = match lease.lifetime {
                LeaseLifetime::Ttl(ttl) => Some(ttl.ms()),
                LeaseLifetime::Forever | LeaseLifetime::Session(_) => {
                    self.holder_ttl(lease).map(HolderTtl::ms)
                }
            };
            entries.push(HolderEntry {
                lease_id,
                name: &lease.name,
                role,
                is_held: lease.held().is_some(),
                ttl_ms,
                metadata: &lease.metadata,
            });
        }
        entries
    }

    /// The persistent lease with which a holder waits for a lock.
    pub fn persistent_waiter(&self, id: &HolderId, name: &LockName) -> Option<LeaseId> {
        let mut waiters = self.named_holders().get(id)?.at(name, LeaseStatus::Waits);
        waiters
            .find(|lease_id| self.live_lease(*lease_id).is_some_and(|lease| lease.is_persistent()))
    }

    /// Returns when the wait of a lease times out; `None` unless it is waiting.
    pub fn waits_until(&self, lease_id: LeaseId) -> Option<LeaseTime> {
        let LeaseState::Waiting(waiting) = &self.leases().get(&lease_id)?.state else {
            return None;
        };
        Some(waiting.wait_until)
    }

    /// The holder with this identity and name, if it exists.
    pub fn named_holder(&self, id: &HolderId) -> Option<HolderView> {
        let holder = self.named_holders().get(id)?;
        let mut view = HolderView {
            name: id.name.clone(),
            ttl_ms: holder.row.ttl.map(HolderTtl::ms),
            deadline: holder.lives_until(self.now()),
            leases: Vec::new(),
            waiting: Vec::new(),
        };

        for lease_id in holder.all() {
            let Some(lease) = self.live_lease(lease_id) else { continue };
            let Some(role) = lease.role().must_exist() else { continue };
            if let Some(grant) = self.grant_of_lease(lease_id, lease) {
                view.leases.push(HolderLease { grant: *grant, role });
            } else {
                let position = self.position_of(lease);
                view.waiting.push(HolderWait { name: lease.name.clone(), position });
            }
        }
        Some(view)
    }
}
