//! The named holders and the index of their leases, which [`super::tables`] keeps up to date.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::command::named::{HolderId, HolderRole};
use crate::types::ids::{LeaseId, LockName};
use crate::types::limits::HOLDER_ACTIVE_MS;
use crate::types::time::{HolderTtl, LeaseTime};

/// Links a lease to its named holder. Persisted within the lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderLink {
    pub(crate) holder: HolderId,
    pub(crate) role: HolderRole,
}

/// The persisted part of a named holder: its TTL and the time of its last use. Changing the layout
/// requires a new row version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRow {
    pub(crate) ttl: Option<HolderTtl>,
    pub(crate) renewed_at: LeaseTime,
}

/// Whether a lease is held or waiting. Held leases sort first, so that one lookup finds a holder's
/// grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaseStatus {
    Holds,
    Waits,
}

/// A named holder and its leases. Everything except `row` and `delay_until` is rebuilt from the
/// lease rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NamedHolder {
    pub(crate) row: HolderRow,
    /// The end of the longest lock-delay that the holder has left behind on any lock. Its work may
    /// run until then. Persisted in a separate row, from feature level 7 on.
    pub(crate) delay_until: Option<LeaseTime>,
    /// The entry in the index of deadlines.
    pub(crate) indexed: Option<LeaseTime>,
    /// The persistent and command-scoped leases.
    leases: BTreeSet<(LockName, LeaseStatus, LeaseId)>,
    /// The held persistent leases. Joins search for these, and a lock may have many command-scoped
    /// leases.
    persistent: BTreeSet<(LockName, LeaseId)>,
    pub(crate) bound: BTreeSet<LeaseId>,
    /// The number of its persistent leases, held or waiting, to which its TTL applies.
    pub(crate) expiring_count: usize,
    /// The number of its [pinned](HolderRole::Pinned) leases, held or waiting.
    pub(crate) pinned_count: usize,
    /// The number of its leases that [keep it alive](HolderRole::keeps_alive).
    alive_count: usize,
    /// The number of its command-scoped leases that hold.
    pub(crate) running_count: usize,
}

impl HolderRole {
    /// Whether a lease suspends the TTL of its holder. That is the case if a client is working or
    /// waiting, and the lease would end if that client disappeared.
    pub(crate) fn keeps_alive(self, status: LeaseStatus) -> bool {
        match self {
            Self::Persistent { is_background } | Self::Pinned { is_background } => {
                status == LeaseStatus::Waits && !is_background
            }
            Self::CommandScoped | Self::Inherited { .. } | Self::JoinOnly => true,
            Self::Bound { .. } => false,
        }
    }

    /// The role of a persistent lease.
    pub(crate) fn persistent(is_pinned: bool, is_background: bool) -> Self {
        if is_pinned { Self::Pinned { is_background } } else { Self::Persistent { is_background } }
    }

    /// Whether the lease outlives its client.
    pub fn is_persistent(self) -> bool {
        matches!(self, Self::Persistent { .. } | Self::Pinned { .. })
    }

    /// Whether the lease belongs to one command or connection, and has a TTL of its own.
    pub fn is_command_scoped(self) -> bool {
        matches!(self, Self::CommandScoped | Self::Inherited { .. } | Self::JoinOnly)
    }

    /// Whether the TTL of the holder ends the lease.
    pub(crate) fn is_expiring(self) -> bool {
        matches!(self, Self::Persistent { .. })
    }

    pub(crate) fn is_pinned(self) -> bool {
        matches!(self, Self::Pinned { .. })
    }

    pub(crate) fn is_background(self) -> bool {
        matches!(
            self,
            Self::Persistent { is_background: true } | Self::Pinned { is_background: true }
        )
    }

    pub(crate) fn is_inherited(self) -> bool {
        matches!(self, Self::Inherited { .. })
    }

    /// Whether the lease has a payload, and ends with the holder.
    pub fn is_bound(self) -> bool {
        matches!(self, Self::Bound { .. })
    }
}

impl NamedHolder {
    pub(crate) fn len(&self) -> usize {
        self.leases.len().saturating_add(self.bound.len())
    }

    /// The persistent and command-scoped leases, by the names of their locks.
    pub(crate) fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.leases.iter().map(|(_, _, lease_id)| *lease_id)
    }

    /// All its leases, the bound ones last.
    pub(crate) fn all(&self) -> impl Iterator<Item = LeaseId> {
        self.leases().chain(self.bound.iter().copied())
    }

    /// The persistent and command-scoped leases that hold a lock, or that wait for it, in the order
    /// of their ids.
    pub(crate) fn at(
        &self,
        name: &LockName,
        status: LeaseStatus,
    ) -> impl Iterator<Item = LeaseId> + use<'_> {
        let first = (name.clone(), status, LeaseId(0));
        let last = (name.clone(), status, LeaseId(u128::MAX));
        self.leases.range(first..=last).map(|(_, _, lease_id)| *lease_id)
    }

    /// The persistent leases that hold a lock, in the order of their ids.
    pub(crate) fn persistent_at(&self, name: &LockName) -> impl Iterator<Item = LeaseId> + use<'_> {
        let all = (name.clone(), LeaseId(0))..=(name.clone(), LeaseId(u128::MAX));
        self.persistent.range(all).map(|(_, lease_id)| *lease_id)
    }

    /// Whether it holds a lock or a freeze by a persistent lease.
    pub(crate) fn has_persistent_grant(&self) -> bool {
        !self.persistent.is_empty()
    }

    /// Returns the time until which a client may be working under a persistent lease, however long
    /// the TTL is.
    pub(crate) fn active_until(&self, now: LeaseTime) -> LeaseTime {
        let last_use = if self.alive_count > 0 { now } else { self.row.renewed_at };
        last_use.plus_ms(HOLDER_ACTIVE_MS)
    }

    /// Returns when the TTL expires; `None` while a lease suspends it.
    pub(crate) fn deadline(&self) -> Option<LeaseTime> {
        if self.alive_count > 0 {
            return None;
        }
        self.row.ttl.map(|ttl| self.row.renewed_at.plus_ms(ttl.ms()))
    }

    /// Returns the deadline that clients can rely on. The TTL restarts when the last lease that
    /// suspends it ends.
    pub(crate) fn lives_until(&self, now: LeaseTime) -> Option<LeaseTime> {
        self.deadline().or_else(|| self.row.ttl.map(|ttl| now.plus_ms(ttl.ms())))
    }

    pub(crate) fn insert(
        &mut self,
        lease_id: LeaseId,
        name: &LockName,
        status: LeaseStatus,
        role: HolderRole,
    ) {
        if role.is_bound() {
            self.bound.insert(lease_id);
        } else {
            self.leases.insert((name.clone(), status, lease_id));
        }
        if role.is_persistent() && status == LeaseStatus::Holds {
            self.persistent.insert((name.clone(), lease_id));
        }
        self.count(status, role, usize::saturating_add);
    }

    pub(crate) fn remove(
        &mut self,
        lease_id: LeaseId,
        name: &LockName,
        status: LeaseStatus,
        role: HolderRole,
    ) {
        self.bound.remove(&lease_id);
        self.leases.remove(&(name.clone(), status, lease_id));
        self.persistent.remove(&(name.clone(), lease_id));
        self.count(status, role, usize::saturating_sub);
    }

    fn count(&mut self, status: LeaseStatus, role: HolderRole, change: fn(usize, usize) -> usize) {
        let is_running = role.is_command_scoped() && status == LeaseStatus::Holds;
        self.expiring_count = change(self.expiring_count, role.is_expiring().into());
        self.pinned_count = change(self.pinned_count, role.is_pinned().into());
        self.alive_count = change(self.alive_count, role.keeps_alive(status).into());
        self.running_count = change(self.running_count, is_running.into());
    }
}

/// All named holders.
pub(crate) type NamedHolders = BTreeMap<HolderId, NamedHolder>;
