//! All locks, found by name or by place.
//!
//! Finding a name among a million costs more than the rest of a command, so a command looks it up
//! once. After that it uses the lock's place, which each lease of the lock also knows. The map is
//! ordered by name, because listings and rows need that order. It is not a hash map, because
//! clients choose the names and could make them collide.

use alloc::boxed::Box;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use core::ops::RangeBounds;

use serde::{Deserialize, Serialize};

use crate::command::Mode;
use crate::holders::Holders;
use crate::ids::{LockName, Revision, Token};
use crate::outcome::{TickRun, ValueInfo};
use crate::queue::Queue;
use crate::slab::{NOWHERE, Place, Slab};
use crate::time::LeaseTime;

/// The permit limit that the claims of a lock name. It applies as long as there is one, unless a request changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pool {
    pub(crate) limit: u32,
    /// Claims with permits, held or waiting.
    pub(crate) claims: u32,
}

/// What a lock knows of builds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Builds {
    pub(crate) newest: Option<Newest>,
    /// Number and ticket of each request that waits with a number.
    pub(crate) waiting: BTreeSet<(u64, u64)>,
}

/// The newest build that was granted a lock. Persisted as a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Newest {
    pub(crate) build: u64,
    /// Until when the lock remembers it.
    pub(crate) kept_until: LeaseTime,
}

/// A lock that is held, waited for, closed, or carries a value; a free one is not remembered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lock {
    pub(crate) holders: Holders,
    pub(crate) queue: Queue,
    /// The newest token; zero before the first grant. No grant has token zero.
    newest: Token,
    pub(crate) revision: Revision,
    /// `None` if all fields of [`Rare`] are unset.
    rare: Option<Box<Rare>>,
}

/// Fields that few locks use. There may be millions of locks, so these fields are boxed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rare {
    pub(crate) pool: Option<Pool>,
    /// The limit of permits, if a request has changed it. The claims may name different ones then.
    pub(crate) new_limit: Option<u32>,
    /// The end of the shortest hold that closed the lock, if one did.
    pub(crate) minimum_until: Option<LeaseTime>,
    /// The end of the lock-delay that closed the lock, if one did. Since level 7.
    pub(crate) delay_until: Option<LeaseTime>,
    /// The run of the last tick. Since level 7.
    pub(crate) tick: Option<Box<TickRun>>,
    /// Set while a lock-delay or a minimum hold keeps the lock closed.
    pub(crate) closed_until: Option<LeaseTime>,
    pub(crate) value: Option<Box<ValueInfo>>,
    /// Since when the next waiters wait for an `Advance`, because a command may let in only a few.
    pub(crate) put_off_at: Option<LeaseTime>,
    /// `None` if no build number is known.
    pub(crate) builds: Option<Box<Builds>>,
    /// The tickets of waiters that may pass a freeze.
    pub(crate) passing: BTreeSet<u64>,
}

static NOTHING: Rare = Rare {
    pool: None,
    new_limit: None,
    minimum_until: None,
    delay_until: None,
    tick: None,
    closed_until: None,
    value: None,
    put_off_at: None,
    builds: None,
    passing: BTreeSet::new(),
};

impl Lock {
    /// The state of all locks that are not remembered.
    pub(crate) fn free() -> &'static Self {
        static FREE: Lock = Lock {
            holders: Holders::None,
            queue: Queue::EMPTY,
            newest: Token(0),
            revision: Revision(0),
            rare: None,
        };
        &FREE
    }

    pub(crate) fn rare(&self) -> &Rare {
        self.rare.as_deref().unwrap_or(&NOTHING)
    }

    pub(crate) fn change_rare<T>(&mut self, change: impl FnOnce(&mut Rare) -> T) -> T {
        let rare = self.rare.get_or_insert_default();
        let changed = change(rare);
        if **rare == NOTHING {
            self.rare = None;
        }
        changed
    }

    /// The newest build that was granted the lock.
    pub(crate) fn newest_build(&self) -> Option<Newest> {
        self.rare().builds.as_deref().and_then(|builds| builds.newest)
    }

    pub(crate) fn change_builds<T>(&mut self, change: impl FnOnce(&mut Builds) -> T) -> T {
        self.change_rare(|rare| {
            let builds = rare.builds.get_or_insert_default();
            let changed = change(builds);
            if **builds == Builds::default() {
                rare.builds = None;
            }
            changed
        })
    }

    /// The newest token of the lock. It never decreases.
    pub(crate) fn last_token(&self) -> Option<Token> {
        Some(self.newest).filter(|newest| *newest > Token(0))
    }

    pub(crate) fn note_token(&mut self, token: Option<Token>) {
        self.newest = self.newest.max(token.unwrap_or_default());
    }

    /// Whether the lock can be removed: not held, not waited for, not closed, without a value or the memory of a
    /// build. One whose waiters were put off has to be settled first.
    pub(crate) fn is_idle(&self) -> bool {
        // Only a claim sets the pool.
        self.holders.is_empty() && self.queue.is_empty() && self.rare.is_none()
    }

    /// The limit of permits that is in force.
    pub(crate) fn permit_limit(&self) -> Option<u32> {
        self.rare().new_limit.or(self.rare().pool.map(|pool| pool.limit))
    }

    /// Whether the holders leave room for a claim with `mode` (P1).
    pub(crate) fn has_room_for(&self, mode: Mode) -> bool {
        self.holders.compatible(mode, self.permit_limit().unwrap_or(u32::MAX))
    }

    /// The lock's permit limit, if `mode` names a different one.
    pub(crate) fn other_limit(&self, mode: Mode) -> Option<u32> {
        let Mode::Permits(asked) = mode else { return None };
        self.permit_limit().filter(|limit| *limit != asked.limit())
    }

    pub(crate) fn join_pool(&mut self, mode: Mode) {
        if let Mode::Permits(permits) = mode {
            self.change_rare(|rare| {
                let pool = rare.pool.get_or_insert(Pool { limit: permits.limit(), claims: 0 });
                pool.claims = pool.claims.saturating_add(1);
            });
        }
    }

    pub(crate) fn leave_pool(&mut self, mode: Mode) {
        if let (Mode::Permits(_), Some(pool)) = (mode, self.rare().pool) {
            let claims = pool.claims.saturating_sub(1);
            let pool = (claims > 0).then_some(Pool { claims, ..pool });
            self.change_rare(|rare| rare.pool = pool);
        }
    }
}

/// The result of a lookup by name.
pub(crate) struct Named {
    /// The name, sharing its text with all leases of the lock.
    pub(crate) name: LockName,
    pub(crate) lock: Place,
    /// Whether the lookup inserted the lock.
    pub(crate) is_new: bool,
}

/// Locks in name order.
#[derive(Debug, Clone, Default)]
pub(crate) struct LockTable {
    places: BTreeMap<LockName, Place>,
    kept: Slab<Lock>,
    /// How many of the names stand for freezes. Most clusters have none, and then no request looks for one.
    pub(crate) freezes: usize,
}

impl LockTable {
    pub(crate) fn len(&self) -> usize {
        self.kept.len()
    }

    pub(crate) fn find(&self, name: &LockName) -> Option<Place> {
        self.places.get(name).copied()
    }

    pub(crate) fn at(&self, place: Place) -> Option<&Lock> {
        self.kept.get(place)
    }

    pub(crate) fn at_mut(&mut self, place: Place) -> Option<&mut Lock> {
        self.kept.get_mut(place)
    }

    pub(crate) fn get(&self, name: &LockName) -> Option<&Lock> {
        self.at(self.find(name)?)
    }

    pub(crate) fn get_mut(&mut self, name: &LockName) -> Option<&mut Lock> {
        self.at_mut(self.find(name)?)
    }

    /// Finds the lock with this name, or inserts it.
    pub(crate) fn enter(&mut self, name: &LockName) -> Named {
        match self.places.entry(name.clone()) {
            Entry::Occupied(known) => {
                Named { name: known.key().clone(), lock: *known.get(), is_new: false }
            }
            Entry::Vacant(free) => {
                let lock = self.kept.insert(Lock::default());
                free.insert(lock);
                self.freezes = self.freezes.saturating_add(usize::from(name.frozen().is_some()));
                Named { name: name.clone(), lock, is_new: true }
            }
        }
    }

    pub(crate) fn remove(&mut self, name: &LockName) {
        if let Some(place) = self.places.remove(name) {
            self.kept.remove(place);
            self.freezes = self.freezes.saturating_sub(usize::from(name.frozen().is_some()));
        }
    }

    /// The locks at the next `at_most` places, and the place after them if there are more. That is many times faster than
    /// their order by name.
    pub(crate) fn part(
        &self,
        from: Place,
        at_most: usize,
    ) -> (impl Iterator<Item = &Lock>, Option<Place>) {
        let end = from.saturating_add(Place::try_from(at_most.max(1)).unwrap_or(NOWHERE));
        let next = (end < self.kept.end()).then_some(end);
        let places = from..end.min(self.kept.end());
        (places.filter_map(|place| self.at(place)), next)
    }

    /// Locks with their names, in name order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LockName, &Lock)> + Clone {
        self.places.iter().filter_map(|(name, place)| Some((name, self.at(*place)?)))
    }

    /// Locks whose names are in the range, in name order.
    pub(crate) fn range(
        &self,
        names: impl RangeBounds<str>,
    ) -> impl Iterator<Item = (&LockName, &Lock)> {
        let places = self.places.range::<str, _>(names);
        places.filter_map(|(name, place)| Some((name, self.at(*place)?)))
    }
}
