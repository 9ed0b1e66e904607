//! Describes a request that leaves its queues without a grant, and what was in its way.
//!
//! The obstacles are those at the end of the wait. Tracking them during the wait would cost work at
//! every hand-over, and the history has the earlier holders anyway.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::state::history::PastGrant;
use crate::state::lease::Membership;
use crate::state::lock_table::Lock;
use crate::state::tables::LeaseEntry;
use crate::types::acquire_options::FreezeBypass;
use crate::types::command::Mode;
use crate::types::ids::{LeaseId, LockName, Metadata, Reason};
use crate::types::limits::count;
use crate::types::outcome::{Holder, LeaseEnd};
use crate::types::past_wait::{Blocker, BlockerKind, PastWait};

/// The effort of the search for the grant that has closed a lock. It suffices to check the token
/// range of every chunk of the ring, and to read a few chunks. The stored waits depend on it.
const CLOSING_GRANT_SEARCH_MAX: usize = 1_024;

impl Machine {
    /// Records the wait of a lease that has just been removed from its queue, and returns one entry
    /// for each lock of its request.
    ///
    /// The leases of a multi-lock request end one after another. The first to end records all of
    /// them, while it can still see which of the locks was in the way. The others return nothing.
    #[cold]
    pub(crate) fn record_wait(
        &mut self,
        lease: &LeaseEntry,
        ended: &LeaseEnd,
        reason: Option<&Reason>,
        ctx: &ApplyContext,
    ) -> Box<[PastWait]> {
        let Some(leases) = self.whole_request(ended.lease_id, lease) else { return Box::default() };

        // At a lock that was available, the request was blocked by another of its locks, or else only
        // by the order of a queue.
        let obstacles: Vec<Vec<Blocker>> = leases.iter().map(|it| self.blockers_at(it)).collect();
        let elsewhere = match obstacles.iter().find(|blockers| !blockers.is_empty()) {
            Some(blockers) => blockers.clone(),
            None => Vec::from_iter(leases.iter().find_map(|it| self.waiter_ahead_of(it))),
        };

        let mut waits = Vec::with_capacity(leases.len());
        for (waiter, blockers) in leases.iter().zip(obstacles) {
            let waited_ms = waiter.queued_ms(self.now());
            waits.push(PastWait {
                name: waiter.name.clone(),
                owner: waiter.owner.clone(),
                metadata: waiter.metadata.clone(),
                build: waiter.build(),
                has_other_locks: leases.len() > 1,
                waited_ms,
                elapsed_ms: waited_ms,
                requests: 1,
                ended_at: ended.ended_at,
                ended_wall_ms: ctx.wall_ms,
                end_reason: ended.end_reason,
                reason: reason.cloned(),
                blockers: if blockers.is_empty() { elsewhere.clone() } else { blockers },
                omitted: 0,
            });
        }

        // The audit log gets the waits at every feature level, because events are not stored.
        if ctx.rules.records_waits() {
            for wait in &waits {
                self.store_past_wait(wait.clone());
            }
        }
        waits.into_boxed_slice()
    }

    /// Returns all leases of the request of a removed lease, or `None` if another one has ended.
    fn whole_request<'a>(
        &'a self,
        removed_id: LeaseId,
        removed: &'a LeaseEntry,
    ) -> Option<Vec<&'a LeaseEntry>> {
        let group = match removed.membership() {
            None => return Some(alloc::vec![removed]),
            Some(Membership::First { all, .. }) => all,
            Some(Membership::Member { first }) => self.group_member(*first)?.members()?,
        };
        let lease_of = |id| if id == removed_id { Some(removed) } else { self.group_member(id) };
        group.iter().copied().map(lease_of).collect()
    }

    /// Returns what keeps a waiter from its own lock, apart from the queue.
    fn blockers_at(&self, waiter: &LeaseEntry) -> Vec<Blocker> {
        let Some(lock) = self.locks().at(waiter.lock).must_exist() else { return Vec::new() };
        let blockers = [
            self.blocking_freeze(waiter),
            self.blocking_closure(&waiter.name, lock),
            self.blocking_holder(waiter, lock),
        ];
        blockers.into_iter().flatten().collect()
    }

    fn blocking_freeze(&self, waiter: &LeaseEntry) -> Option<Blocker> {
        if !self.table().is_frozen(&waiter.name, waiter.options()) {
            return None;
        }

        let bypass = waiter.options().and_then(|options| options.bypass.as_deref());
        let mut freezes = self.table().freeze_index.over(&waiter.name);
        let (_, freeze_id) = freezes.find(|(_, id)| bypass != Some(&FreezeBypass::Under(*id)))?;
        let kind = BlockerKind::Freeze(self.live_lease(freeze_id)?.name.clone());
        Some(held_by(kind, &waiter.name, self.holder(freeze_id)?))
    }

    fn blocking_closure(&self, name: &LockName, lock: &Lock) -> Option<Blocker> {
        lock.extras().closed_until?;

        let is_min_hold = self.is_in_min_hold(name, self.now());
        let grant = self.closing_grant(name, lock);
        Some(Blocker {
            kind: if is_min_hold { BlockerKind::MinHold } else { BlockerKind::LockDelay },
            name: name.clone(),
            owner: grant.map(|grant| grant.owner.clone()),
            metadata: grant.map_or_else(Metadata::default, |grant| grant.metadata.clone()),
            token: grant.map(|grant| grant.token),
            since_wall_ms: grant.map(|grant| grant.granted_wall_ms),
        })
    }

    /// Returns the last grant of a closed lock, unless that may have been an innocent one of several.
    fn closing_grant(&self, name: &LockName, lock: &Lock) -> Option<&PastGrant> {
        let token = lock.last_token()?;
        // The token ranges are the same on all nodes and in all releases, unlike the Bloom filters.
        let history = self.history();
        let part = history.part(None, CLOSING_GRANT_SEARCH_MAX, |it| it.may_have_token(token));
        let grant = part.grants().chain(history.archive.of(name)).find(|it| it.token == token)?;
        (grant.mode == Mode::Exclusive || grant.was_lost()).then_some(grant)
    }

    fn blocking_holder(&self, waiter: &LeaseEntry, lock: &Lock) -> Option<Blocker> {
        let has_capacity = lock.holders.len() < self.limits().holders_max;
        if has_capacity && self.is_compatible(lock, waiter.mode) {
            return None;
        }

        // A named holder joins its own grant, and does not wait for it.
        let (_, oldest_id) = self.table().holders(lock).next()?;
        if waiter.holder().is_some() && waiter.holder() == self.live_lease(oldest_id)?.holder() {
            return None;
        }
        let kind = BlockerKind::Holder { others: count(lock.holders.len().saturating_sub(1)) };
        Some(held_by(kind, &waiter.name, self.holder(oldest_id)?))
    }

    fn waiter_ahead_of(&self, waiter: &LeaseEntry) -> Option<Blocker> {
        let first = self.live_lease(self.locks().at(waiter.lock)?.queue.front()?)?;
        (first.ticket() < waiter.ticket()).then(|| Blocker {
            kind: BlockerKind::Waiter,
            name: waiter.name.clone(),
            owner: Some(first.owner.clone()),
            metadata: first.metadata.clone(),
            token: None,
            since_wall_ms: None,
        })
    }
}

fn held_by(kind: BlockerKind, name: &LockName, holder: Holder) -> Blocker {
    let Holder { owner, metadata, token, since_wall_ms, .. } = holder;
    Blocker {
        kind,
        name: name.clone(),
        owner: Some(owner),
        metadata,
        token: Some(token),
        since_wall_ms: Some(since_wall_ms),
    }
}
