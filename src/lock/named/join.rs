//! More leases on the grant of a named holder. They join it past the queue, freezes, builds and a lock-delay.
//!
//! A request for several locks waits in the queues of all of them, also of those that its holder has: it counts as next in
//! line there. So it holds nothing while it waits, and keeps its place if the holder loses that lock.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::command::Claim;
use crate::command::named::{HolderId, NewEnd, Role};
use crate::event::EventKind;
use crate::holder_table::Standing;
use crate::ids::{LeaseId, LockName};
use crate::lease::{Held, Lease, LeaseState, More};
use crate::limits::GRACE_MS_DEFAULT;
use crate::lock_request::LockRequest;
use crate::locks::Named;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Grant};
use crate::time::LeaseTime;

impl Lease {
    /// Makes the lease one more of a grant. Its TTL and its longest hold count from now.
    fn join(&mut self, grant: &Held, now: LeaseTime, claim_until: Option<LeaseTime>) {
        let max_hold = self.terms().and_then(|terms| terms.max_hold);
        let claim_until = claim_until.map(Box::new);
        self.state = LeaseState::Held(Held { renewed_at: now, claim_until, ..*grant });
        self.end_anew(max_hold.map_or(NewEnd::Never, NewEnd::After), now);
    }
}

impl Machine {
    /// The grant with which a holder has a lock.
    pub(crate) fn grant_of(&self, id: &HolderId, name: &LockName) -> Option<&Held> {
        let lease_id = self.table.named.get(id)?.at(name, Standing::Holds).next()?;
        self.table.leases.get(&lease_id)?.held()
    }

    /// The grant that a new claim joins.
    pub(crate) fn joined_by(&self, request: &LockRequest<'_>, claim: &Claim) -> Option<&Held> {
        self.grant_of(&request.link.as_ref()?.holder, &claim.name)
    }

    /// Whether the holder of a waiter has its lock already.
    pub(crate) fn may_join(&self, waiter: &Lease) -> bool {
        waiter.holder().is_some_and(|id| self.grant_of(id, &waiter.name).is_some())
    }

    /// How many other waiters join the grant of this one.
    pub(crate) fn follower_count(&self, waiter: &Lease) -> usize {
        let holder = waiter.holder().and_then(|id| self.table.named.get(id));
        holder.map_or(0, |holder| holder.at(&waiter.name, Standing::Waits).skip(1).count())
    }

    /// Adds the lease of a new claim to the grant of its holder.
    pub(crate) fn join_at_once(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        named: &Named,
        step: &mut ApplyStep,
    ) -> Option<Box<Grant>> {
        let grant = self.joined_by(request, claim)?.clone();
        let mut lease = self.new_lease(
            request,
            claim,
            named,
            More::of(request, claim),
            LeaseState::Held(grant.clone()),
        );
        lease.join(&grant, self.clock, None);
        self.open_holder(request);
        self.enter_lease(claim.lease_id, named, lease);
        self.announce_change(claim.lease_id, &claim.name, step);
        self.note_build(claim.lease_id, step);
        self.grant(claim.lease_id)
    }

    /// Adds a waiter to the grant of its holder. Its client claims the lease by an attach, unless it waits in the background.
    /// Returns `false` if there is no such grant.
    pub(crate) fn join_waiter(&mut self, lease_id: LeaseId, step: &mut ApplyStep) -> bool {
        let Some(lease) = self.table.leases.get(&lease_id) else { return false };
        let grant = lease.holder().and_then(|id| self.grant_of(id, &lease.name));
        let Some(grant) = grant.cloned() else { return false };
        let clock = self.clock;
        let is_claimed = lease.is_background();
        let grace_until = clock.plus_ms(lease.grace.ms().max(GRACE_MS_DEFAULT));
        let claim_until = (!is_claimed).then_some(grace_until);
        self.edit_lease(lease_id, step, |lease| lease.join(&grant, clock, claim_until));
        if is_claimed {
            self.note_build(lease_id, step);
        }
        true
    }

    /// Lets the waiters of a holder at one lock follow a grant that has begun or ended there.
    pub(crate) fn follow_grant(&mut self, id: &HolderId, name: &LockName, step: &mut ApplyStep) {
        let Some(holder) = self.table.named.get(id) else { return };
        let waiters: Vec<LeaseId> = holder.at(name, Standing::Waits).collect();
        for lease_id in waiters {
            let Some(lease) = self.table.leases.get(&lease_id) else { continue };
            if lease.token().is_some() {
                continue;
            }
            let alone = [lease_id];
            let all = self.table.group(lease_id).map_or(alone.as_slice(), Vec::as_slice);
            let leases = || all.iter().filter_map(|id| self.table.leases.get(id));
            let joined = leases().filter(|lease| self.may_join(lease)).count();
            let joins = joined >= self.table.needed_by(lease_id) && self.may_join(lease);
            if !joins && all.len() == 1 {
                continue;
            }
            let locks: Vec<LockName> = leases().map(|lease| lease.name.clone()).collect();
            if joins {
                self.grant_request(lease_id, step);
            }
            for lock in &locks {
                self.settle(lock, step);
            }
        }
    }

    /// The claimed kept leases of a holder on one lock, the newest last.
    fn claimed_kept(&self, id: &HolderId, name: &LockName) -> Vec<LeaseId> {
        let Some(holder) = self.table.named.get(id) else { return Vec::new() };
        let claimed = holder.at(name, Standing::Holds).filter_map(|lease_id| {
            let lease = self.table.leases.get(&lease_id)?;
            let is_claimed = lease.role()?.is_kept() && lease.held()?.claim_until.is_none();
            is_claimed.then_some((lease.acquired_at, lease_id))
        });
        claimed.collect::<BTreeSet<_>>().into_iter().map(|(_, lease_id)| lease_id).collect()
    }

    /// Ends the claimed kept leases of a holder on one lock except the newest. The grant goes on.
    pub(crate) fn keep_one(&mut self, id: &HolderId, name: &LockName, step: &mut ApplyStep) {
        let mut older = self.claimed_kept(id, name);
        older.pop();
        for lease_id in older {
            self.end_lease(lease_id, EndReason::Released, None, step);
        }
    }

    /// The lease that answers for a claimed one: itself, or the newer kept lease that replaces it after this command.
    pub(crate) fn survivor(&self, lease_id: LeaseId) -> LeaseId {
        let kept =
            self.table.leases.get(&lease_id).filter(|it| it.role().is_some_and(Role::is_kept));
        let newest = kept.and_then(|lease| self.claimed_kept(lease.holder()?, &lease.name).pop());
        newest.unwrap_or(lease_id)
    }

    /// Passes the shortest hold of a lease that has left a grant to one that goes on with it.
    pub(crate) fn leave_grant(&mut self, lease_id: LeaseId, lease: &Lease, step: &mut ApplyStep) {
        let holder = lease.holder().and_then(|id| self.table.named.get(id));
        let heir = holder.and_then(|holder| holder.at(&lease.name, Standing::Holds).next());
        let Some(heir) = heir else { return };
        let min_hold = lease.terms().and_then(|terms| terms.min_hold);
        if min_hold.is_some() {
            self.rewrite(heir, |heir| {
                heir.change_terms(|own| own.min_hold = own.min_hold.max(min_hold));
            });
        }
        self.emit(EventKind::LeaseChanged { lease_id, name: lease.name.clone() }, step);
    }

    /// The lease by which others see a grant: the kept one if there is one, because that outlives the others.
    pub(crate) fn shown_for<'a>(&'a self, lease: &'a Lease) -> &'a Lease {
        if lease.role() != Some(Role::Inside) {
            return lease;
        }
        let holder = lease.holder().and_then(|id| self.table.named.get(id));
        let kept = holder.and_then(|holder| self.newest_kept(holder, &lease.name));
        kept.and_then(|kept| self.table.leases.get(&kept)).map_or(lease, |seat| &seat.lease)
    }
}
