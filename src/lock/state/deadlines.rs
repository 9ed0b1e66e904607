//! All deadlines of the machine, in the order in which they are due.
//!
//! This is only an index: each entry follows from a lease, a session or a closed lock, and none is
//! persisted. Each of them has at most one entry, so an advance of the clock never meets a stale
//! one. Leases are many and short-lived, so they are in a heap by their places; the others are in
//! an ordered set.
//!
//! Locks whose next waiters were put off have an order of their own: only an `Advance` continues
//! with them, and they must not delay what ends.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

use crate::collections::slab::SlotId;
use crate::state::deadline_heap::DeadlineHeap;
use crate::state::lease::earlier;
use crate::state::tables::Leases;
use crate::types::command::named::HolderId;
use crate::types::ids::{LeaseId, LockName, SessionId};
use crate::types::time::LeaseTime;

/// What is due. At the same moment leases come before sessions, sessions before named holders,
/// those before closed locks, and those before builds; then ids and names decide.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeadlineKind {
    Lease(LeaseId),
    Session(SessionId),
    /// The TTL of a named holder has run out.
    Holder(Box<HolderId>),
    /// The lock-delay of the lock is over.
    Lock(LockName),
    /// The lock forgets the latest build that was granted it.
    Build(LockName),
    /// The lock forgets its last tick.
    Tick(LockName),
}

/// Every deadline of the machine in (deadline, id) order.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadlines {
    leases: DeadlineHeap,
    /// Deadlines of sessions and closed locks.
    others: BTreeSet<(LeaseTime, DeadlineKind)>,
    /// Locks that remember a build, the oldest first, and until when.
    builds: BTreeSet<(LeaseTime, LockName)>,
    /// Locks whose next waiters were put off, the longest first, and since when.
    pub(crate) deferred: BTreeSet<(LeaseTime, LockName)>,
}

/// The order of leases that are due at the same moment.
fn by_id(leases: &Leases) -> impl Fn(SlotId, SlotId) -> bool {
    |one, other| leases.id_at(one) < leases.id_at(other)
}

impl Deadlines {
    /// Updates the entry from the present deadline of the lease. A lease without a deadline has no
    /// entry.
    pub(crate) fn follow(&mut self, leases: &Leases, slot_id: SlotId) {
        let deadline = leases.at(slot_id).and_then(|lease| lease.deadline());
        self.leases.set(slot_id, deadline, by_id(leases));
    }

    /// Removes the entry of a lease. Call it before the lease leaves its place.
    pub(crate) fn forget(&mut self, leases: &Leases, slot_id: SlotId) {
        self.leases.set(slot_id, None, by_id(leases));
    }

    /// The deadline of a lease in this index.
    pub(crate) fn of_lease(&self, leases: &Leases, lease_id: LeaseId) -> Option<LeaseTime> {
        self.leases.get(leases.find(lease_id)?)
    }

    /// Adds the deadline of a session, a closed lock or a build.
    pub(crate) fn add(&mut self, deadline: LeaseTime, due: DeadlineKind) {
        match due {
            DeadlineKind::Build(name) => self.builds.insert((deadline, name)),
            due => self.others.insert((deadline, due)),
        };
    }

    /// The lock whose latest build has been remembered for longest, and until when.
    pub(crate) fn oldest_build(&self) -> Option<(LeaseTime, LockName)> {
        self.builds.first().cloned()
    }

    /// Whether all deadlines are those of builds.
    pub(crate) fn has_only_builds(&self) -> bool {
        self.leases.first().is_none() && self.others.is_empty()
    }

    /// Removes the deadline of a session, a closed lock or a build.
    pub(crate) fn remove(&mut self, deadline: LeaseTime, due: DeadlineKind) {
        match due {
            DeadlineKind::Build(name) => self.builds.remove(&(deadline, name)),
            due => self.others.remove(&(deadline, due)),
        };
    }

    /// Removes the entry that [`Self::first`] returned.
    pub(crate) fn remove_first(
        &mut self,
        leases: &Leases,
        deadline: LeaseTime,
        due: &DeadlineKind,
    ) {
        match due {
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
                self.remove(deadline, due.clone());
            }
        }
    }

    /// The earliest deadline. Every command asks for it, and few need [`Self::first`].
    pub(crate) fn earliest(&self) -> Option<LeaseTime> {
        let lease = self.leases.first().map(|(deadline, _)| deadline);
        let other = self.others.first().map(|(deadline, _)| *deadline);
        let build = self.builds.first().map(|(deadline, _)| *deadline);
        earlier(earlier(lease, other), build)
    }

    pub(crate) fn first(&self, leases: &Leases) -> Option<(LeaseTime, DeadlineKind)> {
        let lease = self
            .leases
            .first()
            .and_then(|(deadline, it)| Some((deadline, DeadlineKind::Lease(leases.id_at(it)?))));
        let is_before = |one: LeaseTime, other: Option<&(LeaseTime, DeadlineKind)>| {
            other.is_none_or(|(other, _)| one < *other)
        };
        let other = self.others.first().filter(|(other, _)| is_before(*other, lease.as_ref()));
        let first = other.or(lease.as_ref());
        match self.builds.first() {
            Some((until, name)) if is_before(*until, first) => {
                Some((*until, DeadlineKind::Build(name.clone())))
            }
            Some(_) | None => first.cloned(),
        }
    }

    /// Whether a session, a closed lock or a build has this entry.
    pub(crate) fn contains(&self, deadline: LeaseTime, due: DeadlineKind) -> bool {
        match due {
            DeadlineKind::Build(name) => self.builds.contains(&(deadline, name)),
            due => self.others.contains(&(deadline, due)),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len().saturating_add(self.others.len()).saturating_add(self.builds.len())
    }
}
