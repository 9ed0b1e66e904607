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

use crate::collections::slab::{NO_SLOT, Slab, SlotId};
use crate::state::holder_set::HolderSet;
use crate::state::queue::Queue;
use crate::types::command::Mode;
use crate::types::ids::{LockName, Revision, Token};
use crate::types::outcome::{TickRun, ValueInfo};
use crate::types::time::LeaseTime;

/// The permit limit that the claims of a lock name. It applies as long as there is one, unless a
/// request changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PermitPool {
    pub(crate) limit: u32,
    /// Claims with permits, held or waiting.
    pub(crate) claims: u32,
}

/// What a lock knows of builds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LockBuilds {
    pub(crate) newest: Option<LatestBuild>,
    /// Number and ticket of each request that waits with a number.
    pub(crate) waiting: BTreeSet<(u64, u64)>,
}

/// The latest build that was granted a lock. Persisted as a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestBuild {
    pub(crate) build: u64,
    /// Until when the lock remembers it.
    pub(crate) kept_until: LeaseTime,
}

/// A lock that is held, waited for, closed, or carries a value; a free one is not remembered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lock {
    pub(crate) holders: HolderSet,
    pub(crate) queue: Queue,
    /// The latest token; zero before the first grant. No grant has token zero.
    newest: Token,
    pub(crate) revision: Revision,
    /// `None` if all fields of [`LockExtras`] are unset.
    extras: Option<Box<LockExtras>>,
}

/// Fields that few locks use. There may be millions of locks, so these fields are boxed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LockExtras {
    pub(crate) pool: Option<PermitPool>,
    /// The limit of permits, if a request has changed it. The claims may name different ones then.
    pub(crate) new_limit: Option<u32>,
    /// The end of the minimum hold time that closed the lock, if one did.
    pub(crate) minimum_until: Option<LeaseTime>,
    /// The end of the lock-delay that closed the lock, if one did. Since level 7.
    pub(crate) delay_until: Option<LeaseTime>,
    /// The run of the last tick. Since level 7.
    pub(crate) tick: Option<Box<TickRun>>,
    /// Set while a lock-delay or a minimum hold keeps the lock closed.
    pub(crate) closed_until: Option<LeaseTime>,
    pub(crate) value: Option<Box<ValueInfo>>,
    /// Since when the next waiters wait for an `Advance`, because a command may let in only a few.
    pub(crate) deferred_at: Option<LeaseTime>,
    /// `None` if no build number is known.
    pub(crate) builds: Option<Box<LockBuilds>>,
    /// The tickets of waiters that may pass a freeze.
    pub(crate) passing: BTreeSet<u64>,
}

static NO_EXTRAS: LockExtras = LockExtras {
    pool: None,
    new_limit: None,
    minimum_until: None,
    delay_until: None,
    tick: None,
    closed_until: None,
    value: None,
    deferred_at: None,
    builds: None,
    passing: BTreeSet::new(),
};

impl Lock {
    /// The state of all locks that are not remembered.
    pub(crate) fn free() -> &'static Self {
        static FREE: Lock = Lock {
            holders: HolderSet::None,
            queue: Queue::EMPTY,
            newest: Token(0),
            revision: Revision(0),
            extras: None,
        };
        &FREE
    }

    pub(crate) fn extras(&self) -> &LockExtras {
        self.extras.as_deref().unwrap_or(&NO_EXTRAS)
    }

    pub(crate) fn update_extras<T>(&mut self, change: impl FnOnce(&mut LockExtras) -> T) -> T {
        let extras = self.extras.get_or_insert_default();
        let changed = change(extras);
        if **extras == NO_EXTRAS {
            self.extras = None;
        }
        changed
    }

    /// The latest build that was granted the lock.
    pub(crate) fn newest_build(&self) -> Option<LatestBuild> {
        self.extras().builds.as_deref().and_then(|builds| builds.newest)
    }

    pub(crate) fn change_builds<T>(&mut self, change: impl FnOnce(&mut LockBuilds) -> T) -> T {
        self.update_extras(|extras| {
            let builds = extras.builds.get_or_insert_default();
            let changed = change(builds);
            if **builds == LockBuilds::default() {
                extras.builds = None;
            }
            changed
        })
    }

    /// The latest token of the lock. It never decreases.
    pub(crate) fn last_token(&self) -> Option<Token> {
        Some(self.newest).filter(|newest| *newest > Token(0))
    }

    pub(crate) fn record_token(&mut self, token: Option<Token>) {
        self.newest = self.newest.max(token.unwrap_or_default());
    }

    /// Whether the lock can be removed: not held, not waited for, not closed, without a value or
    /// the memory of a build. One whose waiters were put off has to be settled first.
    pub(crate) fn is_idle(&self) -> bool {
        // Only a claim sets the pool.
        self.holders.is_empty() && self.queue.is_empty() && self.extras.is_none()
    }

    /// The limit of permits that is in force.
    pub(crate) fn permit_limit(&self) -> Option<u32> {
        self.extras().new_limit.or(self.extras().pool.map(|pool| pool.limit))
    }

    /// Whether the holders leave room for a claim with `mode` (P1).
    pub(crate) fn is_compatible(&self, mode: Mode) -> bool {
        self.holders.compatible(mode, self.permit_limit().unwrap_or(u32::MAX))
    }

    /// The lock's permit limit, if `mode` names a different one.
    pub(crate) fn other_limit(&self, mode: Mode) -> Option<u32> {
        let Mode::Permits(asked) = mode else { return None };
        self.permit_limit().filter(|limit| *limit != asked.limit())
    }

    pub(crate) fn join_pool(&mut self, mode: Mode) {
        if let Mode::Permits(permits) = mode {
            self.update_extras(|extras| {
                let pool =
                    extras.pool.get_or_insert(PermitPool { limit: permits.limit(), claims: 0 });
                pool.claims = pool.claims.saturating_add(1);
            });
        }
    }

    pub(crate) fn leave_pool(&mut self, mode: Mode) {
        if let (Mode::Permits(_), Some(pool)) = (mode, self.extras().pool) {
            let claims = pool.claims.saturating_sub(1);
            let pool = (claims > 0).then_some(PermitPool { claims, ..pool });
            self.update_extras(|extras| extras.pool = pool);
        }
    }
}

/// The result of a lookup by name.
pub(crate) struct LockLookup {
    /// The name, sharing its text with all leases of the lock.
    pub(crate) name: LockName,
    pub(crate) lock: SlotId,
    /// Whether the lookup inserted the lock.
    pub(crate) is_new: bool,
}

/// Locks in name order.
#[derive(Debug, Clone, Default)]
pub(crate) struct LockTable {
    slot_ids: BTreeMap<LockName, SlotId>,
    kept: Slab<Lock>,
    /// How many of the names stand for freezes. Most clusters have none, and then no request looks
    /// for one.
    pub(crate) freezes: usize,
}

impl LockTable {
    pub(crate) fn len(&self) -> usize {
        self.kept.len()
    }

    pub(crate) fn find(&self, name: &LockName) -> Option<SlotId> {
        self.slot_ids.get(name).copied()
    }

    pub(crate) fn at(&self, slot_id: SlotId) -> Option<&Lock> {
        self.kept.get(slot_id)
    }

    pub(crate) fn at_mut(&mut self, slot_id: SlotId) -> Option<&mut Lock> {
        self.kept.get_mut(slot_id)
    }

    pub(crate) fn get(&self, name: &LockName) -> Option<&Lock> {
        self.at(self.find(name)?)
    }

    pub(crate) fn get_mut(&mut self, name: &LockName) -> Option<&mut Lock> {
        self.at_mut(self.find(name)?)
    }

    /// Finds the lock with this name, or inserts it.
    pub(crate) fn find_or_insert(&mut self, name: &LockName) -> LockLookup {
        match self.slot_ids.entry(name.clone()) {
            Entry::Occupied(known) => {
                LockLookup { name: known.key().clone(), lock: *known.get(), is_new: false }
            }
            Entry::Vacant(free) => {
                let lock = self.kept.insert(Lock::default());
                free.insert(lock);
                self.freezes = self.freezes.saturating_add(usize::from(name.frozen().is_some()));
                LockLookup { name: name.clone(), lock, is_new: true }
            }
        }
    }

    pub(crate) fn remove(&mut self, name: &LockName) {
        if let Some(slot_id) = self.slot_ids.remove(name) {
            self.kept.remove(slot_id);
            self.freezes = self.freezes.saturating_sub(usize::from(name.frozen().is_some()));
        }
    }

    /// The locks at the next `at_most` places, and the place after them if there are more. That is
    /// many times faster than their order by name.
    pub(crate) fn part(
        &self,
        from: SlotId,
        at_most: usize,
    ) -> (impl Iterator<Item = &Lock>, Option<SlotId>) {
        let end = from.saturating_add(SlotId::try_from(at_most.max(1)).unwrap_or(NO_SLOT));
        let next = (end < self.kept.end()).then_some(end);
        let slot_ids = from..end.min(self.kept.end());
        (slot_ids.filter_map(|slot_id| self.at(slot_id)), next)
    }

    /// Locks with their names, in name order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LockName, &Lock)> + Clone {
        self.slot_ids.iter().filter_map(|(name, slot_id)| Some((name, self.at(*slot_id)?)))
    }

    /// Locks whose names are in the range, in name order.
    pub(crate) fn range(
        &self,
        names: impl RangeBounds<str>,
    ) -> impl Iterator<Item = (&LockName, &Lock)> {
        let slot_ids = self.slot_ids.range::<str, _>(names);
        slot_ids.filter_map(|(name, slot_id)| Some((name, self.at(*slot_id)?)))
    }
}
