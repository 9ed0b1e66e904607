//! Adds leases to the grant of a named holder, and removes them. [`anchor`](super::anchor) decides
//! who may join.
//!
//! A request for multiple locks waits in the queues of all of them, including those that its holder
//! has, where it counts as next in line. It thus holds nothing while it waits, and keeps its queue
//! position if the holder loses that lock.
//!
//! Each renewal of a joined lease looks up the end of the persistent lease. That end can be edited
//! while the command runs, and the command must know its deadline in advance.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::acquire_request::FingerprintedAcquire;
use crate::state::lease::{GrantState, Lease, LeaseExtras, LeaseState, earlier};
use crate::state::lock_table::LockLookup;
use crate::state::named_holder_table::LeaseStatus;
use crate::state::tables::LeaseEntry;
use crate::types::command::named::{HolderId, HolderRole, NewEnd};
use crate::types::command::{Claim, Mode};
use crate::types::event::{EventKind, NoticeKind};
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
    /// The end of a persistent anchor can be edited later, so each renewal looks it up again.
    is_persistent: bool,
}

impl Lease {
    /// Adds the lease to a grant. Its own TTL and maximum hold time count from now.
    ///
    /// `anchor` has the fields of the lease that already holds the grant for the same named holder.
    /// The lease ends at `claim_until` unless its client has received the grant by then.
    fn join(&mut self, anchor: &Inheritance, now: LeaseTime, claim_until: Option<LeaseTime>) {
        let claim_until = claim_until.map(Box::new);
        self.state = LeaseState::Held(GrantState { renewed_at: now, claim_until, ..anchor.grant });
        self.mode = anchor.mode;
        // If this lease is lost, the lock must stay closed for as long as either client requested.
        self.lock_delay = self.lock_delay.max(anchor.lock_delay);
        // `JoinOnly` only restricts a waiter. From now on, this is an ordinary `CommandScoped`
        // lease: one that lasts while a client runs a command, as with `oarlock run`.
        if self.role() == Some(HolderRole::JoinOnly) {
            self.set_role(HolderRole::CommandScoped);
        }

        let max_hold = self.options().and_then(|options| options.max_hold);
        self.set_latest_end(max_hold.map_or(NewEnd::Never, NewEnd::After), now);

        // A command must not outlast the maximum hold time of the grant that it joins. A persistent
        // lease is meant to outlive commands, and has only its own limit.
        if self.is_command_scoped()
            && let Some(end) = anchor.latest_end
        {
            if let LeaseState::Held(held) = &mut self.state {
                held.expires_at = earlier(held.expires_at, Some(end));
            }
            // Renewals must respect that end too. Unless the anchor is persistent, its end becomes
            // this lease's own limit.
            if !anchor.is_persistent {
                self.limit_hold(end);
            }
        }
    }

    /// Prevents renewals beyond `end`. A deadline that the client was already told stays (P3).
    fn limit_hold(&mut self, end: LeaseTime) {
        let Some(held) = self.held().must_exist() else { return };
        let end = held.expires_at.map_or(end, |promised| promised.max(end));
        let max_hold = MaxHold::until(held.granted_at, end);

        if self.latest_end().is_none_or(|own_end| own_end > end) {
            self.change_options(|options| options.max_hold = Some(max_hold));
        }
    }
}

impl Machine {
    /// Returns what a lease inherits from its anchor, or `None` unless the anchor is held.
    fn inheritance(&self, anchor: &Lease) -> Option<Inheritance> {
        let inherits_limits = self.rules().checks_joins();
        Some(Inheritance {
            grant: anchor.held()?.clone(),
            mode: anchor.mode,
            lock_delay: if inherits_limits { anchor.lock_delay } else { LockDelay::NONE },
            latest_end: if inherits_limits { anchor.latest_end() } else { None },
            is_persistent: anchor.is_persistent(),
        })
    }

    /// The time beyond which a command-scoped lease cannot be renewed, because the maximum hold
    /// time of the persistent lease that it joined is over.
    pub(crate) fn renewal_limit(&self, lease: &Lease) -> Option<LeaseTime> {
        if !self.rules().checks_joins() {
            return None;
        }
        self.persistent_lease_beside(lease)?.latest_end()
    }

    /// Returns how many other waiters may join this waiter's grant.
    pub(crate) fn follower_count(&self, waiter: &Lease) -> usize {
        let Some(holder) = self.holder_of_lease(waiter) else { return 0 };

        // A waiter with an inherited name follows only a persistent lease.
        let followers = holder.at(&waiter.name, LeaseStatus::Waits).filter(|lease_id| {
            waiter.is_persistent()
                || self.live_lease(*lease_id).is_some_and(|other| !other.is_inherited())
        });
        let counts_itself = !waiter.is_inherited();
        followers.count().saturating_sub(usize::from(counts_itself))
    }

    /// Adds the lease of a new claim to the grant of its anchor, which it must be able to join now.
    pub(crate) fn join_immediately(
        &mut self,
        request: &FingerprintedAcquire<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        ctx: &mut ApplyContext,
    ) -> Option<Box<Grant>> {
        let anchor = self.joined_by(request, claim).must_exist()?;
        let inheritance = self.inheritance(anchor).must_exist()?;

        let state = LeaseState::Held(inheritance.grant.clone());
        let mut lease =
            self.new_lease(request, claim, lookup, LeaseExtras::of(request, claim), state);
        // The response delivers the grant, so the client needs no deadline to claim it.
        let claim_until = None;
        lease.join(&inheritance, self.now(), claim_until);
        // The holder exists, so this only applies the TTL of the request to it.
        self.open_holder_of(request);
        self.insert_lease(claim.lease_id, lookup, lease);

        // The grant is not new, so watchers get no `Granted` event.
        let lease_id = claim.lease_id;
        let event = EventKind::LeaseChanged { lease_id, name: claim.name.clone(), notice: None };
        self.emit_for_lock(lookup.lock, &claim.name, event, ctx);
        self.record_build(lease_id, ctx);
        self.grant(lease_id).must_exist()
    }

    /// Adds a waiter to the grant of its anchor. Its client claims the lease by an attach, unless
    /// it waits in the background. `grace_until` is set if its request is detached. Returns `false`
    /// if the waiter has no anchor, and so needs a grant of its own.
    pub(crate) fn join_waiter(
        &mut self,
        lease_id: LeaseId,
        grace_until: Option<LeaseTime>,
        ctx: &mut ApplyContext,
    ) -> bool {
        let Some(lease) = self.live_lease(lease_id) else { return false };
        let Some(anchor) = self.anchor_of(lease) else { return false };
        // Only a held anchor can be joined. One that was looked up by the id of an enclosing lease
        // has not been checked for that yet.
        let Some(inheritance) = self.inheritance(anchor) else { return false };

        let now = self.now();
        let is_claimed = lease.is_background();
        // A disconnected client has the rest of its grace period, which older feature levels
        // restart. A connected one gets at least the default, which is long enough for a failover.
        let claim_until = match grace_until {
            _ if is_claimed => None,
            Some(until) if ctx.rules.continues_grace() => Some(until),
            Some(_) | None => Some(now.plus_ms(lease.grace.ms().max(GRACE_MS_DEFAULT))),
        };
        self.edit_lease(lease_id, ctx, |lease| lease.join(&inheritance, now, claim_until));

        if is_claimed {
            self.record_build(lease_id, ctx);
        }
        true
    }

    /// Re-evaluates the waiters of a holder at one lock after its leases there have changed.
    ///
    /// A waiter that can now join a grant of its named holder is granted, ahead of the queue.
    pub(crate) fn follow_grant(&mut self, id: &HolderId, name: &LockName, ctx: &mut ApplyContext) {
        // The holder may have been removed after a change at another lock.
        let Some(holder) = self.named_holders().get(id) else { return };
        let mut waiters: Vec<LeaseId> = holder.at(name, LeaseStatus::Waits).collect();
        if self.rules().checks_joins() {
            // A command that requests any of several locks (a pool) joins only a grant that no
            // other command uses, so queue order must decide. Older feature levels let all of them
            // join.
            waiters.sort_by_cached_key(|lease_id| self.live_lease(*lease_id)?.ticket());
        }

        for lease_id in waiters {
            // An earlier iteration may have ended or granted this waiter.
            let Some(lease) = self.leases().get(&lease_id) else { continue };
            if lease.held().is_some() {
                continue;
            }

            let leases = self.leases_of_request(&lease_id);
            let joinable =
                self.group_members(leases).filter(|member| self.may_join(member)).count();
            // The request needs enough joinable locks, and this lock has to be one of them.
            let joins = joinable >= self.table().needed_by(lease_id) && self.may_join(lease);

            // A single-lock waiter that cannot join is unaffected. A multi-lock request counts as
            // next in line at each lock that it can join. It may have lacked only this lock, in
            // which case the queues of its other locks can now grant it.
            if !joins && leases.len() == 1 {
                continue;
            }
            let locks: Vec<LockName> =
                self.group_members(leases).map(|member| member.name.clone()).collect();
            if joins {
                self.grant_request(lease_id, ctx);
            }
            // If the request has left its queues, the waiters behind it may be next.
            for lock in &locks {
                self.grant_waiters(lock, ctx);
            }
        }
    }

    /// Lets the waiters that a lock-delay has held back join the grants of their holders.
    pub(crate) fn resume_joins(&mut self, lock_slot: SlotId, name: &LockName) {
        if !self.rules().checks_joins() || self.named_holders().is_empty() {
            return;
        }
        let Some(lock) = self.locks().at(lock_slot).must_exist() else { return };

        // A holder to resume both holds and waits, so the shorter list finds all of them.
        let leases: Vec<LeaseId> = if lock.holders.len() <= lock.queue.len() {
            self.table().holders(lock).map(|(_, lease_id)| lease_id).collect()
        } else {
            lock.queue.iter().map(|(_, lease_id)| lease_id).collect()
        };
        for lease_id in leases {
            let Some(lease) = self.live_lease(lease_id) else { continue };
            let holder = if lease.is_kept() && self.rules().resumes_joins_beside_kept_leases() {
                self.holder_beside(lease)
            } else {
                lease.holder()
            };
            if let Some(id) = holder.cloned() {
                self.push_changed_holder(id, name.clone());
            }
        }
    }

    /// Ends the requests that may only join, after their holder has lost a grant of this lock. This
    /// cannot wait for [`Self::reconcile_holders`], because the queue would grant them the lock
    /// anew.
    pub(crate) fn end_stranded_joins(&mut self, ended: &Lease, ctx: &mut ApplyContext) {
        let Some(holder) = self.holder_of_lease(ended) else { return };

        let mut stranded = Vec::new();
        for lease_id in holder.at(&ended.name, LeaseStatus::Waits) {
            let Some(waiter) = self.live_lease(lease_id) else { continue };
            if waiter.role() == Some(HolderRole::JoinOnly) && self.anchor_of(waiter).is_none() {
                stranded.extend_from_slice(self.leases_of_request(&lease_id));
            }
        }

        for lease_id in stranded {
            self.end_lease(lease_id, EndReason::Expired, None, ctx);
        }
    }

    /// The claimed persistent leases of a holder on one lock, the latest last.
    pub(super) fn claimed_persistent_leases(&self, id: &HolderId, name: &LockName) -> Vec<LeaseId> {
        // The holder may have been removed after a change at another lock.
        let Some(holder) = self.named_holders().get(id) else { return Vec::new() };

        let mut by_age = BTreeSet::new();
        for lease_id in holder.persistent_at(name) {
            if let Some(lease) = self.live_lease(lease_id)
                && lease.is_claimed()
            {
                by_age.insert((lease.acquired_at, lease_id));
            }
        }
        by_age.into_iter().map(|(_, lease_id)| lease_id).collect()
    }

    /// Ends the claimed persistent leases of a holder on one lock except the latest. The grant
    /// continues.
    pub(crate) fn end_older_persistent_leases(
        &mut self,
        id: &HolderId,
        name: &LockName,
        ctx: &mut ApplyContext,
    ) {
        let mut older = self.claimed_persistent_leases(id, name);
        older.pop();
        for lease_id in older {
            self.end_lease(lease_id, EndReason::Released, None, ctx);
        }
    }

    /// The lease to return for a claimed one: itself, or the newer persistent lease that replaces
    /// it after this command.
    pub(crate) fn survivor(&self, lease_id: LeaseId) -> LeaseId {
        if let Some(lease) = self.live_lease(lease_id)
            && lease.is_persistent()
            && let Some(id) = lease.holder()
        {
            return self.claimed_persistent_leases(id, &lease.name).pop().unwrap_or(lease_id);
        }
        lease_id
    }

    /// Passes the hold limits of a lease that has ended to the leases that continue its grant. The
    /// caller has checked that at least one such lease remains.
    pub(crate) fn leave_grant(
        &mut self,
        lease_id: LeaseId,
        lease: &LeaseEntry,
        end_reason: EndReason,
        ctx: &mut ApplyContext,
    ) {
        // The leases of a session's grant have the same limits already.
        let Some(holder) = self.holder_of_lease(lease) else { return };
        let Some(token) = lease.token().must_exist() else { return };
        let Some(lock) = self.locks().at(lease.lock).must_exist() else { return };
        // The heir is the remaining lease with the lowest id, which represents the grant.
        let Some(heir_id) = self.table().holder(lock, token).must_exist() else { return };

        // The commands that have joined the grant of a persistent lease are bound by its maximum
        // hold time. Their leases now need their own copy. Older feature levels do not limit them.
        let was_last_persistent =
            lease.is_persistent() && holder.persistent_at(&lease.name).next().is_none();
        if was_last_persistent
            && self.rules().checks_joins()
            && let Some(end) = lease.latest_end()
        {
            let others: Vec<LeaseId> = self.leases_of_grant(token, heir_id).collect();
            for other_id in others {
                self.rewrite_lease(other_id, |other| other.limit_hold(end));
            }
        }

        self.pass_on_min_hold(lease, heir_id);

        // The grant continues, so watchers get a notice only if a command has lost its lease.
        let is_lost_command = lease.is_command_scoped() && end_reason.is_holder_loss();
        let notice = if is_lost_command { lease.notice(NoticeKind::CommandExpired) } else { None };
        self.emit(EventKind::LeaseChanged { lease_id, name: lease.name.clone(), notice }, ctx);
    }

    /// Passes the minimum hold of an ended lease to one that continues its grant. One lease is
    /// enough, because it passes the minimum on in turn.
    pub(crate) fn pass_on_min_hold(&mut self, ended: &Lease, heir_id: LeaseId) {
        let min_hold = ended.options().and_then(|options| options.min_hold);
        if min_hold.is_some() {
            self.rewrite_lease(heir_id, |heir| {
                heir.change_options(|own| own.min_hold = own.min_hold.max(min_hold));
            });
        }
    }

    /// The lease by which others see a grant: the persistent or kept one if there is one,
    /// because it outlives the command-scoped leases.
    pub(crate) fn visible_lease<'a>(&'a self, lease: &'a Lease) -> &'a Lease {
        self.persistent_lease_beside(lease)
            .or_else(|| self.kept_lease_beside(lease))
            .unwrap_or(lease)
    }
}
