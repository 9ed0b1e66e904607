//! The index of all deadlines, in expiry order.
//!
//! Every entry is derived from a lease, a session, a named holder or a lock, so the index is not
//! persisted. An entry is updated whenever its deadline changes, so expiry never encounters a stale
//! one. Leases are numerous and short-lived, and are kept in a heap by slot id; everything else is
//! in ordered sets.
//!
//! Locks with deferred grants are ordered separately. Only an `Advance` resumes them, and they must
//! not delay expiries.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

use crate::collections::slab::SlotId;
use crate::state::deadline_heap::DeadlineHeap;
use crate::state::lease::earlier;
use crate::state::lock_table::BuildSequence;
use crate::state::tables::Leases;
use crate::types::command::named::HolderId;
use crate::types::ids::{LeaseId, LockName, SessionId};
use crate::types::time::LeaseTime;

/// The object to which a deadline belongs. Equal deadlines are ordered by variant, and then by id
/// or name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeadlineKind {
    Lease(LeaseId),
    Session(SessionId),
    /// The TTL of a named holder.
    Holder(Box<HolderId>),
    /// The time at which a closed lock reopens.
    Lock(LockName),
    /// The retention of the latest build number of a lock and pipeline.
    Build(Box<BuildSequence>),
    /// The retention of a lock's last tick.
    Tick(LockName),
}

/// An index of all deadlines in the state machine, in (deadline, id) order.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadlines {
    leases: DeadlineHeap,
    /// Deadlines of sessions, named holders, closed locks and ticks.
    others: BTreeSet<(LeaseTime, DeadlineKind)>,
    /// Retention deadlines of stored build numbers.
    builds: BTreeSet<(LeaseTime, Box<BuildSequence>)>,
    /// Locks with deferred grants, by the time of the deferral.
    pub(crate) deferred: BTreeSet<(LeaseTime, LockName)>,
}

/// The tie-breaker for leases with equal deadlines.
fn by_id(leases: &Leases) -> impl Fn(SlotId, SlotId) -> bool {
    |one, other| leases.id_at(one) < leases.id_at(other)
}

impl Deadlines {
    /// Updates the entry to the current deadline of the lease. A lease without a deadline has no
    /// entry.
    pub(crate) fn follow(&mut self, leases: &Leases, slot_id: SlotId) {
        let deadline = leases.at(slot_id).and_then(|lease| lease.deadline());
        self.leases.set(slot_id, deadline, by_id(leases));
    }

    /// Removes the entry of a lease. Must be called while the lease is still in its slot.
    pub(crate) fn forget(&mut self, leases: &Leases, slot_id: SlotId) {
        self.leases.set(slot_id, None, by_id(leases));
    }

    /// The deadline of a lease in this index.
    pub(crate) fn of_lease(&self, leases: &Leases, lease_id: LeaseId) -> Option<LeaseTime> {
        self.leases.get(leases.find(lease_id)?)
    }

    /// Adds a deadline other than that of a lease.
    pub(crate) fn add(&mut self, deadline: LeaseTime, kind: DeadlineKind) {
        match kind {
            DeadlineKind::Build(sequence) => self.builds.insert((deadline, sequence)),
            kind => self.others.insert((deadline, kind)),
        };
    }

    /// Returns the deadline and the sequence of each stored build number.
    pub(crate) fn builds(&self) -> impl Iterator<Item = &(LeaseTime, Box<BuildSequence>)> {
        self.builds.iter()
    }

    /// Whether all deadlines are those of builds.
    pub(crate) fn has_only_builds(&self) -> bool {
        self.leases.first().is_none() && self.others.is_empty()
    }

    /// Removes a deadline other than that of a lease.
    pub(crate) fn remove(&mut self, deadline: LeaseTime, kind: DeadlineKind) {
        match kind {
            DeadlineKind::Build(sequence) => self.builds.remove(&(deadline, sequence)),
            kind => self.others.remove(&(deadline, kind)),
        };
    }

    /// Removes the entry that [`Self::first`] returned.
    pub(crate) fn remove_first(
        &mut self,
        leases: &Leases,
        deadline: LeaseTime,
        kind: &DeadlineKind,
    ) {
        match kind {
            // Leases have their own heap, in which an entry is found by the slot of its lease.
            DeadlineKind::Lease(lease_id) => {
                if let Some(slot_id) = leases.find(*lease_id) {
                    self.forget(leases, slot_id);
                }
            }
            DeadlineKind::Session(_)
            | DeadlineKind::Holder(_)
            | DeadlineKind::Lock(_)
            | DeadlineKind::Build(_)
            | DeadlineKind::Tick(_) => {
                self.remove(deadline, kind.clone());
            }
        }
    }

    /// Returns the earliest deadline. Every command calls this, and it is cheaper than
    /// [`Self::first`].
    pub(crate) fn earliest(&self) -> Option<LeaseTime> {
        let lease = self.leases.first().map(|(deadline, _)| deadline);
        let other = self.others.first().map(|(deadline, _)| *deadline);
        let build = self.builds.first().map(|(deadline, _)| *deadline);
        earlier(earlier(lease, other), build)
    }

    /// Returns the earliest deadline with its object.
    pub(crate) fn first(&self, leases: &Leases) -> Option<(LeaseTime, DeadlineKind)> {
        // Leases, build numbers and all other objects have separate indexes. Compare their fronts.
        let mut lease_entry = None;
        if let Some((deadline, slot_id)) = self.leases.first()
            && let Some(lease_id) = leases.id_at(slot_id)
        {
            lease_entry = Some((deadline, DeadlineKind::Lease(lease_id)));
        }

        // On equal deadlines, a lease comes first and a build number last. All replicas must expire
        // them in the same order.
        let mut first = lease_entry.as_ref();
        if let Some(other) = self.others.first()
            && first.is_none_or(|(deadline, _)| other.0 < *deadline)
        {
            first = Some(other);
        }
        if let Some((retained_until, sequence)) = self.builds.first()
            && first.is_none_or(|(deadline, _)| retained_until < deadline)
        {
            return Some((*retained_until, DeadlineKind::Build(sequence.clone())));
        }
        first.cloned()
    }

    /// Whether the index has this entry. Does not cover leases.
    pub(crate) fn contains(&self, deadline: LeaseTime, kind: DeadlineKind) -> bool {
        match kind {
            DeadlineKind::Build(sequence) => self.builds.contains(&(deadline, sequence)),
            kind => self.others.contains(&(deadline, kind)),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len().saturating_add(self.others.len()).saturating_add(self.builds.len())
    }
}
