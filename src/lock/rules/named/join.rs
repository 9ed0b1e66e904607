//! Adds leases to the grant of a named holder, and removes them. [`anchor`](super::anchor) decides
//! who may join.
//!
//! A request for multiple locks waits in the queues of all of them, including those that its holder
//! has, where it counts as next in line. It thus holds nothing while it waits, and keeps its queue
//! position if the holder loses that lock.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::rules::lock_request::LockRequest;
use crate::state::lease::{GrantState, Lease, LeaseExtras, LeaseState, earlier};
use crate::state::lock_table::LockLookup;
use crate::state::named_holder_table::LeaseStatus;
use crate::types::command::named::{HolderId, HolderRole, NewEnd};
use crate::types::command::{Claim, Mode};
use crate::types::event::{EventKind, NoticeKind};
use crate::types::feature_level::LEVEL_OF_CHECKED_JOINS;
use crate::types::ids::{LeaseId, LockName};
use crate::types::limits::GRACE_MS_DEFAULT;
use crate::types::outcome::{EndReason, Grant};
use crate::types::time::{LeaseTime, LockDelay, MaxHold};

/// The fields that a joining lease inherits from its anchor.
struct Inheritance {
    grant: GrantState,
    mode: Mode,
    lock_delay: LockDelay,
    /// The end of the anchor's maximum hold time.
    latest_end: Option<LeaseTime>,
    /// The end of a kept anchor can be edited later, so each renewal looks it up again.
    is_kept: bool,
}

impl Lease {
    /// Adds the lease to a grant. Its own TTL and maximum hold time count from now.
    fn join(&mut self, from: &Inheritance, now: LeaseTime, claim_until: Option<LeaseTime>) {
        let max_hold = self.options().and_then(|options| options.max_hold);
        let claim_until = claim_until.map(Box::new);
        self.state = LeaseState::Held(GrantState { renewed_at: now, claim_until, ..from.grant });
        self.mode = from.mode;
        self.lock_delay = self.lock_delay.max(from.lock_delay);
        if self.role() == Some(HolderRole::JoinOnly) {
            self.set_role(HolderRole::Inside);
        }
        self.set_latest_end(max_hold.map_or(NewEnd::Never, NewEnd::After), now);
        let (Some(end), true) = (from.latest_end, self.is_inside()) else { return };
        if let LeaseState::Held(held) = &mut self.state {
            held.expires_at = earlier(held.expires_at, Some(end));
        }
        if !from.is_kept {
            self.limit_hold(end);
        }
    }

    /// Prevents renewals beyond `end`. A deadline that the client was already told stays (P3).
    fn limit_hold(&mut self, end: LeaseTime) {
        let Some(held) = self.held() else { return };
        let end = held.expires_at.map_or(end, |promised| promised.max(end));
        let max_hold = MaxHold::until(held.granted_at, end);
        if self.latest_end().is_none_or(|own| own > end) {
            self.change_options(|options| options.max_hold = Some(max_hold));
        }
    }
}

impl Machine {
    fn inheritance(&self, anchor: &Lease) -> Option<Inheritance> {
        let is_checked = self.level >= LEVEL_OF_CHECKED_JOINS;
        Some(Inheritance {
            grant: anchor.held()?.clone(),
            mode: anchor.mode,
            lock_delay: if is_checked { anchor.lock_delay } else { LockDelay::NONE },
            latest_end: if is_checked { anchor.latest_end() } else { None },
            is_kept: anchor.is_kept(),
        })
    }

    /// The time beyond which an inside lease cannot be renewed, because the maximum hold time of
    /// the kept lease that it joined is over.
    pub(crate) fn renewal_limit(&self, lease: &Lease) -> Option<LeaseTime> {
        if self.level < LEVEL_OF_CHECKED_JOINS {
            None
        } else {
            self.kept_beside(lease)?.latest_end()
        }
    }

    /// Returns how many other waiters may join this waiter's grant.
    pub(crate) fn follower_count(&self, waiter: &Lease) -> usize {
        let holder = waiter.holder().and_then(|id| self.table.named.get(id));
        let follows = |id: &LeaseId| {
            waiter.is_kept() || self.table.leases.get(id).is_some_and(|it| !it.is_inherited())
        };
        let waiters = holder.into_iter().flat_map(|it| it.at(&waiter.name, LeaseStatus::Waits));
        waiters.filter(follows).count().saturating_sub(usize::from(!waiter.is_inherited()))
    }

    /// Adds the lease of a new claim to the grant of its anchor.
    pub(crate) fn join_immediately(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        ctx: &mut ApplyContext,
    ) -> Option<Box<Grant>> {
        let from = self.inheritance(self.joined_by(request, claim)?)?;
        let state = LeaseState::Held(from.grant.clone());
        let mut lease =
            self.new_lease(request, claim, lookup, LeaseExtras::of(request, claim), state);
        lease.join(&from, self.clock, None);
        self.open_holder_of(request);
        self.insert_lease(claim.lease_id, lookup, lease);
        self.emit_change(claim.lease_id, &claim.name, None, ctx);
        self.record_build(claim.lease_id, ctx);
        self.grant(claim.lease_id)
    }

    /// Adds a waiter to the grant of its anchor. Its client claims the lease by an attach, unless
    /// it waits in the background. Returns `false` if the waiter has no anchor.
    pub(crate) fn join_waiter(&mut self, lease_id: LeaseId, ctx: &mut ApplyContext) -> bool {
        let Some(lease) = self.table.leases.get(&lease_id) else { return false };
        let Some(from) = self.anchor_of(lease).and_then(|it| self.inheritance(it)) else {
            return false;
        };
        let clock = self.clock;
        let is_claimed = lease.is_background();
        let grace_until = clock.plus_ms(lease.grace.ms().max(GRACE_MS_DEFAULT));
        let claim_until = (!is_claimed).then_some(grace_until);
        self.edit_lease(lease_id, ctx, |lease| lease.join(&from, clock, claim_until));
        if is_claimed {
            self.record_build(lease_id, ctx);
        }
        true
    }

    /// Re-evaluates the waiters of a holder at one lock after its leases there have changed.
    pub(crate) fn follow_grant(&mut self, id: &HolderId, name: &LockName, ctx: &mut ApplyContext) {
        let Some(holder) = self.table.named.get(id) else { return };
        let mut waiters: Vec<LeaseId> = holder.at(name, LeaseStatus::Waits).collect();
        if self.level >= LEVEL_OF_CHECKED_JOINS {
            // Only one pool request gets an idle lock, and that has to be the first in the queue.
            waiters.sort_by_cached_key(|id| self.table.leases.get(id).and_then(|it| it.ticket()));
        }
        for lease_id in waiters {
            let Some(lease) = self.table.leases.get(&lease_id) else { continue };
            if lease.token().is_some() {
                continue;
            }
            let single = [lease_id];
            let all = self.table.group(lease_id).map_or(single.as_slice(), Vec::as_slice);
            let leases = || all.iter().filter_map(|id| self.table.leases.get(id));
            let joined = leases().filter(|lease| self.may_join(lease)).count();
            let joins = joined >= self.table.needed_by(lease_id) && self.may_join(lease);
            if !joins && all.len() == 1 {
                continue;
            }
            let locks: Vec<LockName> = leases().map(|lease| lease.name.clone()).collect();
            if joins {
                self.grant_request(lease_id, ctx);
            }
            for lock in &locks {
                self.grant_waiters(lock, ctx);
            }
        }
    }

    /// Lets the waiters that a lock-delay has held back join the grants of their holders.
    pub(crate) fn resume_joins(&mut self, name: &LockName) {
        let Some(lock) = self.table.locks.get(name) else { return };
        if self.level < LEVEL_OF_CHECKED_JOINS || self.table.named.is_empty() {
            return;
        }
        // A holder to resume both holds and waits, so the shorter list finds all of them.
        let leases: Vec<LeaseId> = if lock.holders.len() <= lock.queue.len() {
            self.table.holders(lock).map(|(_, lease_id)| lease_id).collect()
        } else {
            lock.queue.iter().map(|(_, lease_id)| lease_id).collect()
        };
        let holders = leases.iter().filter_map(|id| self.table.leases.get(id)?.holder());
        self.pending_holders.extend(holders.map(|id| (id.clone(), name.clone())));
    }

    /// Ends the requests that may only join, after their holder has lost a grant of this lock. This
    /// cannot wait for [`Self::reconcile_holders`], because the queue would grant them the lock
    /// anew.
    pub(crate) fn end_stranded_joins(&mut self, ended: &Lease, ctx: &mut ApplyContext) {
        let Some(holder) = ended.holder().and_then(|id| self.table.named.get(id)) else { return };
        let is_stranded = |id: &LeaseId| {
            let waiter = self.table.leases.get(id);
            waiter.is_some_and(|it| {
                it.role() == Some(HolderRole::JoinOnly) && self.anchor_of(it).is_none()
            })
        };
        let stranded = holder.at(&ended.name, LeaseStatus::Waits).filter(is_stranded);
        let request = |id| self.table.group(id).cloned().unwrap_or_else(|| alloc::vec![id]);
        for lease_id in stranded.flat_map(request).collect::<Vec<LeaseId>>() {
            self.end_lease(lease_id, EndReason::Expired, None, ctx);
        }
    }

    /// The claimed kept leases of a holder on one lock, the latest last.
    fn claimed_kept(&self, id: &HolderId, name: &LockName) -> Vec<LeaseId> {
        let Some(holder) = self.table.named.get(id) else { return Vec::new() };
        let claimed = holder.kept_at(name).filter_map(|lease_id| {
            let lease = self.table.leases.get(&lease_id)?;
            lease.held()?.claim_until.is_none().then_some((lease.acquired_at, lease_id))
        });
        claimed.collect::<BTreeSet<_>>().into_iter().map(|(_, lease_id)| lease_id).collect()
    }

    /// Ends the claimed kept leases of a holder on one lock except the latest. The grant continues.
    pub(crate) fn keep_one(&mut self, id: &HolderId, name: &LockName, ctx: &mut ApplyContext) {
        let mut older = self.claimed_kept(id, name);
        older.pop();
        for lease_id in older {
            self.end_lease(lease_id, EndReason::Released, None, ctx);
        }
    }

    /// The lease to return for a claimed one: itself, or the newer kept lease that replaces it
    /// after this command.
    pub(crate) fn survivor(&self, lease_id: LeaseId) -> LeaseId {
        let kept = self.table.leases.get(&lease_id).filter(|lease| lease.is_kept());
        let newest = kept.and_then(|lease| self.claimed_kept(lease.holder()?, &lease.name).pop());
        newest.unwrap_or(lease_id)
    }

    /// Passes the hold limits of a lease that has ended to the leases that continue its grant.
    pub(crate) fn leave_grant(
        &mut self,
        lease_id: LeaseId,
        lease: &Lease,
        end_reason: EndReason,
        ctx: &mut ApplyContext,
    ) {
        let holder = lease.holder().and_then(|id| self.table.named.get(id));
        let Some((holder, token)) = holder.zip(lease.token()) else { return };
        let lock = self.table.locks.get(&lease.name);
        let Some(heir) = lock.and_then(|lock| self.table.holder(lock, token)) else { return };
        let was_last_kept = lease.is_kept() && holder.kept_at(&lease.name).next().is_none();
        if let Some(end) = lease.latest_end()
            && was_last_kept
            && self.level >= LEVEL_OF_CHECKED_JOINS
        {
            for other in self.leases_of_grant(token, heir).collect::<Vec<LeaseId>>() {
                self.rewrite(other, |other| other.limit_hold(end));
            }
        }
        let min_hold = lease.options().and_then(|options| options.min_hold);
        if min_hold.is_some() {
            self.rewrite(heir, |heir| {
                heir.change_options(|own| own.min_hold = own.min_hold.max(min_hold));
            });
        }
        let is_lost_command = lease.is_inside() && end_reason.is_holder_loss();
        let notice = if is_lost_command { lease.notice(NoticeKind::CommandExpired) } else { None };
        self.emit(EventKind::LeaseChanged { lease_id, name: lease.name.clone(), notice }, ctx);
    }

    /// The lease by which others see a grant: the kept one if there is one, because it outlives the
    /// inside leases.
    pub(crate) fn visible_lease<'a>(&'a self, lease: &'a Lease) -> &'a Lease {
        self.kept_beside(lease).unwrap_or(lease)
    }
}
