//! A request for locks as the rules see it.
//!
//! The log has four forms of an acquire, each with or without an account, and keeps them byte for byte. All become one
//! [`LockRequest`]. The form then matters only for the fingerprint and for [`LockRequest::alone`].

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

use crate::command::named::{AcquireWith, AsHolder, NewHolderTtl, TakeOver};
use crate::command::{Acquire, AcquireAs, AcquireMany, Claim, LeaseTerm, Mode};
use crate::holder_table::Link;
use crate::ids::{LeaseId, LockName, Metadata, Owner, RequestId};
use crate::lease::More;
use crate::limits::{EXCEPTIONS_MAX, LOCKS_PER_ACQUIRE_MAX};
use crate::outcome::{Grant, Outcome};
use crate::requests::{
    acquire_fingerprint, fingerprint_of_named, fingerprint_with, many_fingerprint,
};
use crate::terms::Terms;
use crate::time::{Grace, LeaseTime, Wait};

/// The locks that a client wants, and what their leases have in common. The fields are those of [`AcquireMany`].
pub(crate) struct LockRequest<'a> {
    pub(crate) claims: Claims<'a>,
    pub(crate) owner: &'a Owner,
    pub(crate) term: LeaseTerm,
    pub(crate) wait: Wait,
    pub(crate) grace: Grace,
    pub(crate) request_id: Option<RequestId>,
    pub(crate) metadata: &'a Metadata,
    pub(crate) terms: Option<&'a Terms>,
    /// The named holder that gets the leases.
    pub(crate) link: Option<Link>,
    pub(crate) holder_ttl: NewHolderTtl,
    /// For an inherited name: the leases of the enclosing commands.
    pub(crate) enclosing: &'a [LeaseId],
    /// Whether the holder has to have the locks already.
    pub(crate) only_if_held: bool,
    pub(crate) take_over: Option<&'a TakeOver>,
    /// How many of the locks are enough, if more than one.
    pub(crate) any_count: Option<u8>,
    /// Separates a repeat from another request with the same id.
    pub(crate) fingerprint: u64,
}

/// The claims of a request, in the form that the log has.
pub(crate) enum Claims<'a> {
    One(Claim),
    List(&'a [Claim]),
}

impl<'a> From<&'a Acquire> for LockRequest<'a> {
    #[inline]
    fn from(acquire: &'a Acquire) -> Self {
        let Acquire { lease_id, mode, lock_delay, term, wait, grace, request_id, .. } = *acquire;
        let claim = Claim { lease_id, name: acquire.name.clone(), mode, lock_delay };
        let plain = Self::plain(claim, &acquire.owner, &acquire.metadata);
        Self { term, wait, grace, request_id, fingerprint: acquire_fingerprint(acquire), ..plain }
    }
}

impl<'a> From<&'a AcquireMany> for LockRequest<'a> {
    fn from(many: &'a AcquireMany) -> Self {
        Self {
            claims: Claims::List(&many.claims),
            owner: &many.owner,
            term: many.term,
            wait: many.wait,
            grace: many.grace,
            request_id: many.request_id,
            metadata: &many.metadata,
            terms: None,
            link: None,
            holder_ttl: NewHolderTtl::Keep,
            enclosing: &[],
            only_if_held: false,
            take_over: None,
            any_count: None,
            fingerprint: many_fingerprint(many),
        }
    }
}

impl<'a> From<&'a AcquireAs> for LockRequest<'a> {
    fn from(asked: &'a AcquireAs) -> Self {
        let plain = Self::from(&asked.request);
        let fingerprint = fingerprint_with(plain.fingerprint, asked);
        Self { terms: Some(&asked.terms), fingerprint, ..plain }
    }
}

impl<'a> From<&'a AcquireWith> for LockRequest<'a> {
    fn from(with: &'a AcquireWith) -> Self {
        let plain = Self::from(&with.asked);
        Self {
            link: with.holder.as_ref().map(AsHolder::link),
            holder_ttl: with.holder.as_ref().map_or(NewHolderTtl::Keep, AsHolder::ttl),
            enclosing: with.holder.as_ref().map_or(&[], AsHolder::enclosing),
            only_if_held: with.holder.as_ref().is_some_and(|holder| holder.only_if_held),
            take_over: with.take_over.as_ref(),
            any_count: with.any_count,
            fingerprint: fingerprint_of_named(plain.fingerprint, with),
            ..plain
        }
    }
}

impl<'a> LockRequest<'a> {
    /// A request for one lock that does not wait, has no TTL and cannot be repeated.
    pub(crate) fn plain(claim: Claim, owner: &'a Owner, metadata: &'a Metadata) -> Self {
        Self {
            claims: Claims::One(claim),
            owner,
            term: LeaseTerm::Forever,
            wait: Wait::NONE,
            grace: Grace::NONE,
            request_id: None,
            metadata,
            terms: None,
            link: None,
            holder_ttl: NewHolderTtl::Keep,
            enclosing: &[],
            only_if_held: false,
            take_over: None,
            any_count: None,
            fingerprint: 0,
        }
    }

    /// One claim for each lock. The client knows the request by the lease id of the first.
    pub(crate) fn claims(&self) -> &[Claim] {
        match &self.claims {
            Claims::One(claim) => core::slice::from_ref(claim),
            Claims::List(claims) => claims,
        }
    }

    /// The only claim, if its lease stands for itself. Otherwise the leases form a group, and the answer is a list. A list
    /// without terms is a group even if it has one claim.
    pub(crate) fn alone(&self) -> Option<&Claim> {
        match &self.claims {
            Claims::One(claim) => Some(claim),
            Claims::List([claim]) if self.terms.is_some() => Some(claim),
            Claims::List(_) => None,
        }
    }

    /// Whether it asks for one exclusive lock, without terms, session or named holder.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(&self.claims, Claims::One(claim) if claim.mode == Mode::Exclusive)
            && !matches!(self.term, LeaseTerm::Session(_))
            && self.terms.is_none()
            && self.link.is_none()
            && self.take_over.is_none()
    }

    /// Whether one of the locks is enough, or a number of them.
    pub(crate) fn is_any(&self) -> bool {
        self.terms.is_some_and(|terms| terms.is_any)
    }

    /// How many of its locks the request needs.
    pub(crate) fn needed(&self) -> usize {
        if self.is_any() { self.any_count.map_or(1, usize::from) } else { self.claims().len() }
    }

    /// Whether it waits without a connection and without a deadline.
    pub(crate) fn is_background(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.role.is_background())
    }

    pub(crate) fn may_wait(&self) -> bool {
        self.wait.ms() > 0 || self.is_background()
    }

    /// When a wait that begins now runs out.
    pub(crate) fn wait_until(&self, now: LeaseTime) -> LeaseTime {
        if self.is_background() { LeaseTime(u64::MAX) } else { now.plus_ms(self.wait.ms()) }
    }

    /// The answer with these grants.
    pub(crate) fn granted(&self, mut grants: impl Iterator<Item = Box<Grant>>) -> Outcome {
        if self.alone().is_some() || (self.is_any() && self.any_count.is_none()) {
            return grants.next().map_or(Outcome::Done, Outcome::Granted);
        }
        Outcome::GrantedMany(grants.map(|grant| *grant).collect())
    }

    /// Whether the request is a freeze. Only a list can be one.
    pub(crate) fn is_freeze(&self) -> bool {
        matches!(self.claims, Claims::List(claims) if has_freeze(claims))
    }

    /// Whether the claims are within their limit, differ in names and lease ids, and suit the terms.
    pub(crate) fn is_valid(&self) -> bool {
        let Claims::List(claims) = self.claims else { return true };
        let names: BTreeSet<&LockName> = claims.iter().map(|claim| &claim.name).collect();
        let ids: BTreeSet<LeaseId> = claims.iter().map(|claim| claim.lease_id).collect();
        (1..=LOCKS_PER_ACQUIRE_MAX).contains(&claims.len())
            && names.len() == claims.len()
            && ids.len() == claims.len()
            && self.terms.is_none_or(|terms| self.suits(terms))
            && self.suits_holder()
            && self
                .any_count
                .is_none_or(|count| self.is_any() && (2..=claims.len()).contains(&count.into()))
            && (self.take_over.is_none() || (claims.len() == 1 && !self.is_freeze()))
    }

    fn suits(&self, terms: &Terms) -> bool {
        if self.is_freeze() {
            return self.is_valid_freeze(terms);
        }
        let are_exclusive = self.claims().iter().all(|claim| claim.mode == Mode::Exclusive);
        terms.except.is_empty()
            && (!terms.is_any || (are_exclusive && terms.build.is_none()))
            && (terms.build.is_none() || (are_exclusive && self.claims().len() == 1))
    }

    /// A freeze is granted at once, beside others of the same name, and ends without a lock-delay.
    fn is_valid_freeze(&self, terms: &Terms) -> bool {
        let [claim] = self.claims() else { return false };
        let plain =
            Terms { max_hold: terms.max_hold, except: terms.except.clone(), ..Terms::default() };
        claim.mode == Mode::Shared
            && claim.lock_delay.ms() == 0
            && !self.may_wait()
            && !matches!(self.term, LeaseTerm::Session(_))
            && *terms == plain
            && terms.except.len() <= EXCEPTIONS_MAX
    }
}

impl AcquireAs {
    /// Whether this request is a freeze.
    pub fn is_freeze(&self) -> bool {
        has_freeze(&self.request.claims)
    }
}

fn has_freeze(claims: &[Claim]) -> bool {
    claims.iter().any(|claim| claim.name.frozen().is_some())
}

impl More {
    /// What the lease of a claim keeps of its request: the terms, and its group. The first lease lists all of them.
    pub(crate) fn of(request: &LockRequest<'_>, claim: &Claim) -> Option<Self> {
        let together = match request.claims() {
            all @ [first, ..] if request.alone().is_none() => {
                Some(if claim.lease_id == first.lease_id {
                    let all = all.iter().map(|claim| claim.lease_id).collect();
                    match request.any_count {
                        Some(count) => Self::FirstOfAny { all, count },
                        None => Self::First(all),
                    }
                } else {
                    Self::Member(first.lease_id)
                })
            }
            _ => None,
        };
        match request.terms {
            Some(terms) => Some(Self::with(terms, together)),
            None => together,
        }
    }
}
