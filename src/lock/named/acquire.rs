//! Requests of named holders for locks.
//!
//! A request for kept leases that the holder has, or waits for, is a repeat, whatever its request id. Every other request
//! goes the way of all acquires.

use alloc::vec::Vec;

use crate::command::named::{
    AcquireWith, AsHolder, HolderId, LeaseKind, NewEnd, NewHolderTtl, Role,
};
use crate::command::{Claim, LeaseTerm, Mode};
use crate::decide::Decision;
use crate::holder_table::{Link, NamedHolder, Standing};
use crate::ids::{LeaseId, LockName};
use crate::lease::{Lease, LeaseState};
use crate::limits::{GRACE_MS_DEFAULT, count};
use crate::lock_request::{Claims, LockRequest};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Outcome, Rejection, Ruling};
use crate::terms::Terms;

/// What the holder has already of a request for kept leases.
enum Kept {
    /// These leases hold the locks, in the order of the request.
    Held(Vec<LeaseId>),
    /// These leases wait for them. The first one stands for all.
    Waiting(Vec<LeaseId>),
}

impl AsHolder {
    /// The TTL that the request gives its holder.
    pub fn ttl(&self) -> NewHolderTtl {
        match self.kind {
            LeaseKind::Kept { ttl, .. } => ttl,
            LeaseKind::Inside => NewHolderTtl::Keep,
        }
    }

    pub(crate) fn link(&self) -> Link {
        let role = match self.kind {
            LeaseKind::Kept { is_background, .. } => Role::Kept { is_background },
            LeaseKind::Inside => Role::Inside,
        };
        Link { holder: self.id.clone(), role }
    }
}

impl Mode {
    /// Whether a grant of this mode gives at least what `asked` would.
    fn covers(self, asked: Self) -> bool {
        match (self, asked) {
            (Self::Exclusive, _) | (Self::Shared, Self::Shared) => true,
            (Self::Permits(held), Self::Permits(asked)) => asked.count() <= held.count(),
            (Self::Shared | Self::Permits(_), _) => false,
        }
    }
}

impl LockRequest<'_> {
    /// Whether the term and the locks suit the kind of the leases.
    pub(crate) fn suits_holder(&self) -> bool {
        match self.link.as_ref().map(|link| link.role) {
            None => true,
            Some(Role::Kept { .. }) => self.term == LeaseTerm::Forever,
            Some(Role::Inside) => matches!(self.term, LeaseTerm::Ttl(_)) && !self.is_freeze(),
            Some(Role::Bound { .. }) => false,
        }
    }
}

impl Machine {
    pub(crate) fn acquire_with(&mut self, with: &AcquireWith, step: &mut ApplyStep) -> Ruling {
        let claims = self.claims_in_holders_modes(with)?;
        let request = self.request_with(with, &claims);
        let outcome = match self.kept_before(&request) {
            Some(Kept::Held(leases)) => self.repeat_held(&request, &leases, step),
            Some(Kept::Waiting(leases)) => self.repeat_waiting(&request, &leases, step),
            None => self.acquire(&request, step),
        }?;
        Ok(match outcome {
            Outcome::Queued(one) if request.is_background() => {
                Outcome::QueuedInBackground(alloc::vec![one])
            }
            Outcome::QueuedMany(all) if request.is_background() => Outcome::QueuedInBackground(all),
            outcome => outcome,
        })
    }

    /// Whether a request would get its locks at this moment.
    pub fn would_grant_with(&self, with: &AcquireWith) -> Result<bool, Rejection> {
        let claims = self.claims_in_holders_modes(with)?;
        let request = self.request_with(with, &claims);
        Ok(match self.kept_before(&request) {
            Some(Kept::Held(_)) => true,
            Some(Kept::Waiting(_)) => false,
            None => !matches!(
                self.decide(&request, None)?,
                Decision::Queue | Decision::TakeOver { is_open: false }
            ),
        })
    }

    /// Whether a request repeats one for kept leases, so that it creates nothing.
    pub(crate) fn repeats_kept(&self, with: &AcquireWith) -> bool {
        let claims = self.claims_in_holders_modes(with);
        claims.is_ok_and(|claims| self.kept_before(&self.request_with(with, &claims)).is_some())
    }

    /// The claims of a valid request. Where the holder has or awaits a lock, the claim takes the mode of those leases.
    fn claims_in_holders_modes(&self, with: &AcquireWith) -> Result<Vec<Claim>, Rejection> {
        if !LockRequest::from(with).is_valid() {
            return Err(Rejection::ClaimsInvalid);
        }
        let in_mode = |claim: &Claim| {
            let mode = with.holder.as_ref().and_then(|it| self.mode_of(&it.id, &claim.name));
            match mode {
                None => Ok(claim.clone()),
                Some(mode) if mode.covers(claim.mode) => Ok(Claim { mode, ..claim.clone() }),
                Some(mode) => Err(Rejection::HeldInOtherMode { name: claim.name.clone(), mode }),
            }
        };
        with.asked.request.claims.iter().map(in_mode).collect()
    }

    /// The mode in which a holder has or awaits a lock.
    pub(crate) fn mode_of(&self, id: &HolderId, name: &LockName) -> Option<Mode> {
        let holder = self.table.named.get(id)?;
        let mut leases = holder.at(name, Standing::Holds).chain(holder.at(name, Standing::Waits));
        Some(self.table.leases.get(&leases.next()?)?.mode)
    }

    /// The request with these claims. A holder that has taken the lock over, and still waits, ends no other client again. It
    /// may open the lock that it left closed.
    fn request_with<'a>(&self, with: &'a AcquireWith, claims: &'a [Claim]) -> LockRequest<'a> {
        let mut request = LockRequest { claims: Claims::List(claims), ..LockRequest::from(with) };
        if let (Some(take_over), Some(holder), [claim]) =
            (request.take_over, self.holder_of(&request), claims)
        {
            let only_opens = take_over.is_now && self.lock_of(claim, None).holders.is_empty();
            let mut waiters = holder.at(&claim.name, Standing::Waits);
            if !only_opens
                && waiters.any(|id| self.table.leases.get(&id).is_some_and(|it| it.takes_over()))
            {
                request.take_over = None;
            }
        }
        request
    }

    fn holder_of(&self, request: &LockRequest<'_>) -> Option<&NamedHolder> {
        self.table.named.get(&request.link.as_ref()?.holder)
    }

    fn kept_before(&self, request: &LockRequest<'_>) -> Option<Kept> {
        if !request.link.as_ref()?.role.is_kept() {
            return None;
        }
        let holder = self.holder_of(request)?;
        let claims = request.claims();
        let kept = claims.iter().filter_map(|claim| self.newest_kept(holder, &claim.name));
        let held: Vec<LeaseId> = kept.take(request.needed()).collect();
        if held.len() == request.needed() {
            return Some(Kept::Held(held));
        }
        if request.take_over.is_some() || request.only_if_held {
            return None;
        }
        let mut waiters = holder.at(&claims.first()?.name, Standing::Waits);
        waiters.find_map(|lease_id| self.waits_for_same(lease_id, request)).map(Kept::Waiting)
    }

    /// The kept lease with which a holder has a lock.
    pub(crate) fn newest_kept(&self, holder: &NamedHolder, name: &LockName) -> Option<LeaseId> {
        let leases = holder.at(name, Standing::Holds);
        let newest = leases.filter_map(|lease_id| {
            let lease = self.table.leases.get(&lease_id)?;
            lease.role()?.is_kept().then_some((lease.acquired_at, lease_id))
        });
        newest.max().map(|(_, lease_id)| lease_id)
    }

    /// All leases of a kept waiter's request, if that is for the same locks and stands in line by the same terms.
    fn waits_for_same(&self, lease_id: LeaseId, request: &LockRequest<'_>) -> Option<Vec<LeaseId>> {
        let lease = self.table.leases.get(&lease_id)?;
        let in_line = |terms: &Terms| Terms { max_hold: None, min_hold: None, ..terms.clone() };
        let all = self.table.group(lease_id).cloned().unwrap_or_else(|| alloc::vec![lease_id]);
        let is_claimed = |id: &LeaseId| {
            let name = self.table.leases.get(id).map(|lease| &lease.name);
            request.claims().iter().any(|claim| Some(&claim.name) == name)
        };
        let is_same = lease.role()?.is_kept()
            && lease.terms().map(in_line) == request.terms.map(in_line)
            && all.len() == request.claims().len()
            && self.table.needed_by(lease_id) == request.needed()
            && all.iter().all(is_claimed);
        is_same.then_some(all)
    }

    /// Gives held kept leases the texts and the end of the request, and claims them.
    fn repeat_held(
        &mut self,
        request: &LockRequest<'_>,
        leases: &[LeaseId],
        step: &mut ApplyStep,
    ) -> Ruling {
        let terms = request.terms.ok_or(Rejection::ClaimsInvalid)?;
        let end = terms.max_hold.map_or(NewEnd::Never, NewEnd::After);
        let clock = self.clock;
        self.open_holder(request);
        for lease_id in leases {
            self.edit_lease(*lease_id, step, |lease| {
                lease.restate(request);
                lease.end_anew(end, clock);
                lease.change_terms(|own| {
                    own.except.clone_from(&terms.except);
                    own.build = own.build.max(terms.build);
                });
            });
            self.renew(*lease_id, step)?;
            self.note_build(*lease_id, step);
        }
        let grants = leases.iter().filter_map(|lease_id| self.grant(*lease_id));
        Ok(request.granted(grants))
    }

    /// Gives waiting kept leases the texts and the wait of the request. They keep their places.
    fn repeat_waiting(
        &mut self,
        request: &LockRequest<'_>,
        leases: &[LeaseId],
        step: &mut ApplyStep,
    ) -> Ruling {
        let first = *leases.first().ok_or(Rejection::ClaimsInvalid)?;
        if !request.may_wait() {
            return Err(self.in_the_way_of(request));
        }
        self.open_holder(request);
        let wait_until = request.wait_until(self.clock);
        // The leader attaches the waiter next. If the call ends before that, the grace ends the wait.
        let is_detached = !request.is_background() && !self.table.attached.contains(&first);
        let grace_until = self.clock.plus_ms(request.grace.ms().max(GRACE_MS_DEFAULT));
        for lease_id in leases {
            self.edit_lease(*lease_id, step, |lease| {
                lease.restate(request);
                lease.change_terms(|own| *own = request.terms.cloned().unwrap_or_default());
                if let LeaseState::Waiting(waiting) = &mut lease.state {
                    waiting.wait_until = wait_until;
                    waiting.grace_until =
                        (is_detached && *lease_id == first).then_some(grace_until);
                }
            });
        }
        self.resume(first, false, step)
    }

    /// The rejection of a request that does not wait, for the first lock that its holder lacks.
    fn in_the_way_of(&self, request: &LockRequest<'_>) -> Rejection {
        let mut lacking =
            request.claims().iter().filter(|it| self.joined_by(request, it).is_none());
        let Some(claim) = lacking.next() else { return Rejection::ClaimsInvalid };
        self.not_free(request, claim, self.lock_of(claim, None))
    }

    /// Rejects a request that may only go on, unless its holder has enough of the locks.
    pub(crate) fn holds_enough(&self, request: &LockRequest<'_>) -> Result<(), Rejection> {
        let lacks = |claim: &&Claim| self.joined_by(request, claim).is_none();
        let lacking: Vec<&Claim> = request.claims().iter().filter(lacks).collect();
        let held = request.claims().len().saturating_sub(lacking.len());
        match lacking.first() {
            Some(claim) if held < request.needed() => Err(self.not_held(&claim.name)),
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects a new holder beyond the limit of sessions, and leases beyond the limit of one session.
    pub(crate) fn holder_has_room(&self, id: &HolderId, more: usize) -> Result<(), Rejection> {
        let holder = self.table.named.get(id);
        if holder.is_none() {
            self.sessions_have_room()?;
        }
        let limit = self.limits.leases_per_session_max;
        if holder.map_or(0, NamedHolder::len).saturating_add(more) > limit {
            return Err(Rejection::SessionLeasesFull { limit: count(limit) });
        }
        Ok(())
    }
}

impl Lease {
    /// Takes from a repeated request what does not decide about the grant.
    fn restate(&mut self, request: &LockRequest<'_>) {
        self.owner = request.owner.clone();
        self.metadata = request.metadata.clone();
        self.grace = request.grace;
        if let Some(claim) = request.claims().iter().find(|claim| claim.name == self.name) {
            self.lock_delay = claim.lock_delay;
        }
        self.relink(request.link.clone());
    }
}
