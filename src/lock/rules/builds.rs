//! Build numbers: a newer build takes the place of older ones that wait for the same lock, and no older one follows
//! it. Holders are never touched, and requests without a number take no part.
//!
//! An urgent fix may have any number, and must not wait for a build that a freeze keeps out. So a request that overrides
//! gives way to none, and one that passes a freeze only to builds that pass it, too.

use alloc::format;
use alloc::vec::Vec;

use crate::deadlines::Due;
use crate::ids::{LeaseId, LockName, Reason};
use crate::level::{
    LEVEL_OF_BUILD_TURNS, LEVEL_OF_CHECKED_JOINS, LEVEL_OF_FORGOTTEN_BUILDS, LEVEL_OF_TAKEN_TERMS,
};
use crate::limits::count;
use crate::lock_request::LockRequest;
use crate::locks::{Builds, Lock, Named, Newest};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Rejection};
use crate::row_key::RowKey;
use crate::slab::Place;
use crate::terms::{Passes, Terms};

impl Machine {
    /// The newest build that was granted a lock lately.
    pub fn newest_build(&self, name: &LockName) -> Option<u64> {
        self.table.locks.get(name).and_then(Lock::newest_build).map(|newest| newest.build)
    }

    /// The newest build that was granted a lock or waits for it, unless that is build 0. The lock refuses all older ones.
    pub fn build_in_front(&self, name: &LockName) -> Option<u64> {
        let oldest = Terms { build: Some(0), ..Terms::default() };
        match self.no_newer_build(name, self.table.locks.get(name)?, &oldest) {
            Err(Rejection::Superseded { build }) => Some(build),
            _ => None,
        }
    }

    /// Rejects a build that is older than one that was granted the lock, or that waits for it and would take its place.
    pub(crate) fn no_newer_build(
        &self,
        name: &LockName,
        lock: &Lock,
        terms: &Terms,
    ) -> Result<(), Rejection> {
        let Some(build) = terms.build else { return Ok(()) };
        let granted = lock.newest_build().map(|newest| newest.build);
        let waiting = lock.rare().builds.as_deref().into_iter().flat_map(|it| it.waiting.iter());
        let mut newer = waiting.rev().take_while(|(other, _)| *other > build);
        let waiting = newer.find(|(_, ticket)| {
            self.level < LEVEL_OF_BUILD_TURNS
                || self
                    .waiter_terms(lock, *ticket)
                    .is_some_and(|it| self.gives_way(name, terms, Some(it)))
        });
        let newest = granted.max(waiting.map(|(newest, _)| *newest));
        if let Some(newer) = newest.filter(|newest| *newest > build)
            && !terms.overrides()
        {
            return Err(Rejection::Superseded { build: newer });
        }
        let limit = self.limits.values_max;
        if self.level < LEVEL_OF_FORGOTTEN_BUILDS
            && granted.is_none()
            && self.value_count.saturating_add(self.build_count) >= limit
        {
            return Err(Rejection::ValuesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Rejects a request that would work under its holder's grant with an older build than the lock
    /// was granted. Builds that only wait do not count, because they never displace a holder.
    pub(crate) fn join_is_in_order(
        &self,
        request: &LockRequest<'_>,
        name: &LockName,
    ) -> Result<(), Rejection> {
        if self.level < LEVEL_OF_CHECKED_JOINS {
            return Ok(());
        }
        let build = request.terms.filter(|terms| !terms.overrides()).and_then(|terms| terms.build);
        match build.and_then(|build| self.newest_build(name).filter(|newest| *newest > build)) {
            Some(build) => Err(Rejection::Superseded { build }),
            None => Ok(()),
        }
    }

    /// Rejects a build if too many would wait for the lock with it.
    pub(crate) fn builds_have_room(
        &self,
        name: &LockName,
        lock: &Lock,
        terms: &Terms,
    ) -> Result<(), Rejection> {
        let (Some(build), Some(builds)) = (terms.build, lock.rare().builds.as_deref()) else {
            return Ok(());
        };
        let limit = self.limits.builds_waiting_max;
        let left = || {
            if self.level < LEVEL_OF_BUILD_TURNS {
                return builds.waiting.range((build, 0)..).count();
            }
            let replaced = self.replaced(name, lock, builds, build, Some(terms)).count();
            builds.waiting.len().saturating_sub(replaced)
        };
        if builds.waiting.len() >= limit && left() >= limit {
            return Err(Rejection::QueueFull { limit: count(limit) });
        }
        Ok(())
    }

    fn waiter_terms(&self, lock: &Lock, ticket: u64) -> Option<&Terms> {
        self.table.leases.get(&lock.queue.get(ticket)?)?.lease.terms()
    }

    /// Whether a request for the lock leaves its place to a newer build: to one that holds, or that has these terms.
    fn gives_way(&self, name: &LockName, older: &Terms, newer: Option<&Terms>) -> bool {
        match older.passes.as_deref() {
            None => true,
            Some(Passes::All(_)) => false,
            Some(Passes::Under(freeze)) => {
                newer.is_none_or(|newer| newer.overrides() || newer.passes == older.passes)
                    || !self.table.is_covered_by(*freeze, name)
            }
        }
    }

    /// The tickets of the waiting builds whose place a new one takes, with their leases.
    fn replaced<'a>(
        &'a self,
        name: &'a LockName,
        lock: &'a Lock,
        builds: &'a Builds,
        build: u64,
        terms: Option<&'a Terms>,
    ) -> impl Iterator<Item = (u64, LeaseId)> + 'a {
        let is_replaced = move |(other, ticket): &&(u64, u64)| {
            if self.level < LEVEL_OF_BUILD_TURNS {
                return *other != build;
            }
            *other < build
                && self
                    .waiter_terms(lock, *ticket)
                    .is_some_and(|it| self.gives_way(name, it, terms))
        };
        let replaced = builds.waiting.iter().filter(is_replaced);
        replaced.filter_map(|(_, ticket)| Some((*ticket, lock.queue.get(*ticket)?)))
    }

    /// Ends the waiting builds whose place a new one takes. Returns their tickets.
    pub(crate) fn replace_builds(
        &mut self,
        name: &LockName,
        terms: Option<&Terms>,
        step: &mut ApplyStep,
    ) -> Vec<u64> {
        let Some(build) = terms.and_then(|terms| terms.build) else { return Vec::new() };
        self.end_replaced(name, build, terms, step)
    }

    fn end_replaced(
        &mut self,
        name: &LockName,
        build: u64,
        terms: Option<&Terms>,
        step: &mut ApplyStep,
    ) -> Vec<u64> {
        let Some(lock) = self.table.locks.get(name) else { return Vec::new() };
        let Some(builds) = lock.rare().builds.as_deref() else { return Vec::new() };
        let replaced: Vec<_> = self.replaced(name, lock, builds, build, terms).collect();
        let reason = Reason::new(&format!("build {build} took its place")).ok();
        for (_, lease_id) in &replaced {
            self.end_lease(*lease_id, EndReason::Superseded, reason.as_ref(), step);
        }
        replaced.into_iter().map(|(ticket, _)| ticket).collect()
    }

    /// Remembers the build of a grant, if it has one, and ends the requests of older ones that are still there: no older
    /// build follows. Only an override puts an older build in the place of a newer one that its session named meanwhile. The
    /// lock stays held, so the caller need not settle it.
    pub(crate) fn note_build(&mut self, lease_id: LeaseId, step: &mut ApplyStep) {
        let Some(seat) = self.table.leases.get(&lease_id) else { return };
        let Some(build) = seat.terms().and_then(|terms| terms.build) else { return };
        let lock = seat.lock;
        let name = seat.name.clone();
        let overrides = seat.terms().is_some_and(Terms::overrides);
        let is_older = self.newest_build(&name) > Some(build);
        if is_older && !overrides && step.level >= LEVEL_OF_BUILD_TURNS {
            return;
        }
        self.remember_build(lock, &name, build);
        if step.level >= LEVEL_OF_BUILD_TURNS {
            self.end_replaced(&name, build, None, step);
        }
    }

    /// Remembers the build with which a session takes a lock again that it holds, if it is a newer one.
    pub(crate) fn raise_build(&mut self, named: &Named, build: u64, step: &mut ApplyStep) {
        let newest = self.newest_build(&named.name);
        if step.level >= LEVEL_OF_TAKEN_TERMS && newest < Some(build) {
            self.remember_build(named.lock, &named.name, build);
            self.end_replaced(&named.name, build, None, step);
        }
    }

    /// Remembers the build of a grant that was unclaimed until now.
    pub(crate) fn note_claimed_build(&mut self, lease_id: LeaseId, step: &mut ApplyStep) {
        // Below this level it was noted with the grant.
        if step.level >= LEVEL_OF_BUILD_TURNS {
            self.note_build(lease_id, step);
        }
    }

    fn remember_build(&mut self, lock: Place, name: &LockName, build: u64) {
        let kept_until = self.clock.plus_ms(self.limits.build_kept_ms);
        let Some(lock) = self.table.locks.at_mut(lock) else { return };
        let newest = Newest { build, kept_until };
        if let Some(before) = lock.change_builds(|builds| builds.newest.replace(newest)) {
            self.deadlines.remove(before.kept_until, Due::Build(name.clone()));
            self.changes.changed(RowKey::Build(name.clone()));
        } else {
            self.build_count = self.build_count.saturating_add(1);
            self.changes.created(RowKey::Build(name.clone()));
        }
        self.deadlines.add(kept_until, Due::Build(name.clone()));
        self.forget_oldest_builds();
    }

    /// Forgets the oldest builds if locks remember too many. An older one of these may follow then, which is better than to
    /// refuse builds of locks that are new.
    pub(crate) fn forget_oldest_builds(&mut self) {
        while self.level >= LEVEL_OF_FORGOTTEN_BUILDS
            && self.build_count > self.limits.builds_max
            && let Some((kept_until, name)) = self.deadlines.oldest_build()
        {
            self.deadlines.remove(kept_until, Due::Build(name.clone()));
            self.forget_build(&name);
        }
    }

    /// Forgets the newest build of a lock. Its deadline has been removed.
    pub(crate) fn forget_build(&mut self, name: &LockName) {
        let Some(place) = self.table.locks.find(name) else { return };
        let Some(lock) = self.table.locks.at_mut(place) else { return };
        if lock.change_builds(|builds| builds.newest.take()).is_some() {
            self.build_count = self.build_count.saturating_sub(1);
            self.changes.deleted(RowKey::Build(name.clone()));
        }
        self.forget_if_idle(place, name);
    }
}
