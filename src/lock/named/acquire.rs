//! Requests of named holders for locks.
//!
//! A request that is no [repeat](super::repeat) goes the way of all acquires, in the modes that its holder has.

use alloc::vec::Vec;

use crate::command::named::{AcquireWith, AsHolder, HolderId, LeaseKind, NewHolderTtl, Role};
use crate::command::{Claim, LeaseTerm, Mode};
use crate::decide::Decision;
use crate::holder_table::{Link, NamedHolder, Standing};
use crate::ids::LockName;
use crate::limits::count;
use crate::lock_request::{Claims, LockRequest};
use crate::machine::{ApplyStep, Machine};
use crate::named::repeat::Kept;
use crate::outcome::{Outcome, Rejection, Ruling};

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
            Some(kept) => self.repeat_kept(&request, &kept, step),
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

    pub(super) fn holder_of(&self, request: &LockRequest<'_>) -> Option<&NamedHolder> {
        self.table.named.get(&request.link.as_ref()?.holder)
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

    /// Rejects new kept leases that would have no end although no client asked for that.
    pub(crate) fn has_an_end(&self, request: &LockRequest<'_>) -> Result<(), Rejection> {
        let is_endless = request.link.as_ref().is_some_and(|link| link.role.is_kept())
            && request.holder_ttl == NewHolderTtl::Keep
            && request.terms.is_none_or(|terms| terms.max_hold.is_none())
            && self.holder_of(request).is_none_or(|holder| holder.row.ttl.is_none());
        if is_endless { Err(Rejection::TtlNeeded) } else { Ok(()) }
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
