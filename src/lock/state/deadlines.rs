//! All deadlines of the machine, in the order in which they are due.
//!
//! This is only an index: each entry follows from a lease, a session or a closed lock, and none is
//! persisted. Each of them has at most one entry, so an advance of the clock never meets a stale
//! one. Leases are many and short-lived, so they are in a heap by their places; the others are in
//! an ordered set.
//!
//! Locks whose next waiters were put off have an order of their own: only an `Advance` continues with
//! them, and they must not delay what ends.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

use crate::command::named::HolderId;
use crate::heap::Heap;
use crate::ids::{LeaseId, LockName, SessionId};
use crate::lease::earlier;
use crate::slab::Place;
use crate::table::Leases;
use crate::time::LeaseTime;

/// What is due. At the same moment leases come before sessions, sessions before named holders, those before closed locks, and those before
/// builds; then ids and names decide.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Due {
    Lease(LeaseId),
    Session(SessionId),
    /// The TTL of a named holder has run out.
    Holder(Box<HolderId>),
    /// The lock-delay of the lock is over.
    Lock(LockName),
    /// The lock forgets the newest build that was granted it.
    Build(LockName),
    /// The lock forgets its last tick.
    Tick(LockName),
}

/// Every deadline of the machine in (deadline, id) order.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadlines {
    leases: Heap,
    /// Deadlines of sessions and closed locks.
    others: BTreeSet<(LeaseTime, Due)>,
    /// Locks that remember a build, the oldest first, and until when.
    builds: BTreeSet<(LeaseTime, LockName)>,
    /// Locks whose next waiters were put off, the longest first, and since when.
    pub(crate) put_off: BTreeSet<(LeaseTime, LockName)>,
}

/// The order of leases that are due at the same moment.
fn by_id(leases: &Leases) -> impl Fn(Place, Place) -> bool {
    |one, other| leases.id_at(one) < leases.id_at(other)
}

impl Deadlines {
    /// Updates the entry from the present deadline of the lease. A lease without a deadline has no
    /// entry.
    pub(crate) fn follow(&mut self, leases: &Leases, place: Place) {
        let deadline = leases.at(place).and_then(|lease| lease.deadline());
        self.leases.set(place, deadline, by_id(leases));
    }

    /// Removes the entry of a lease. Call it before the lease leaves its place.
    pub(crate) fn forget(&mut self, leases: &Leases, place: Place) {
        self.leases.set(place, None, by_id(leases));
    }

    /// The deadline of a lease in this index.
    pub(crate) fn of_lease(&self, leases: &Leases, lease_id: LeaseId) -> Option<LeaseTime> {
        self.leases.get(leases.find(lease_id)?)
    }

    /// Adds the deadline of a session, a closed lock or a build.
    pub(crate) fn add(&mut self, deadline: LeaseTime, due: Due) {
        match due {
            Due::Build(name) => self.builds.insert((deadline, name)),
            due => self.others.insert((deadline, due)),
        };
    }

    /// The lock whose newest build has been remembered for longest, and until when.
    pub(crate) fn oldest_build(&self) -> Option<(LeaseTime, LockName)> {
        self.builds.first().cloned()
    }

    /// Whether all deadlines are those of builds.
    pub(crate) fn has_only_builds(&self) -> bool {
        self.leases.first().is_none() && self.others.is_empty()
    }

    /// Removes the deadline of a session, a closed lock or a build.
    pub(crate) fn remove(&mut self, deadline: LeaseTime, due: Due) {
        match due {
            Due::Build(name) => self.builds.remove(&(deadline, name)),
            due => self.others.remove(&(deadline, due)),
        };
    }

    /// Removes the entry that [`Self::first`] returned.
    pub(crate) fn remove_first(&mut self, leases: &Leases, deadline: LeaseTime, due: &Due) {
        match due {
            Due::Lease(lease_id) => {
                if let Some(place) = leases.find(*lease_id) {
                    self.forget(leases, place);
                }
            }
            Due::Session(_) | Due::Holder(_) | Due::Lock(_) | Due::Build(_) | Due::Tick(_) => {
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

    pub(crate) fn first(&self, leases: &Leases) -> Option<(LeaseTime, Due)> {
        let lease = self
            .leases
            .first()
            .and_then(|(deadline, it)| Some((deadline, Due::Lease(leases.id_at(it)?))));
        let is_before = |one: LeaseTime, other: Option<&(LeaseTime, Due)>| {
            other.is_none_or(|(other, _)| one < *other)
        };
        let other = self.others.first().filter(|(other, _)| is_before(*other, lease.as_ref()));
        let first = other.or(lease.as_ref());
        match self.builds.first() {
            Some((until, name)) if is_before(*until, first) => {
                Some((*until, Due::Build(name.clone())))
            }
            Some(_) | None => first.cloned(),
        }
    }

    /// Whether a session, a closed lock or a build has this entry.
    pub(crate) fn contains(&self, deadline: LeaseTime, due: Due) -> bool {
        match due {
            Due::Build(name) => self.builds.contains(&(deadline, name)),
            due => self.others.contains(&(deadline, due)),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.leases.len().saturating_add(self.others.len()).saturating_add(self.builds.len())
    }
}
