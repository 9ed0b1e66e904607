//! A request for locks as the rules see it.
//!
//! The log has three forms of an acquire, each with or without an account, and keeps them byte for byte. All become one
//! [`LockRequest`]. The form then matters only for the fingerprint and for [`LockRequest::alone`].

use alloc::collections::BTreeSet;

use crate::command::{Acquire, AcquireAs, AcquireMany, Claim, LeaseTerm, Mode};
use crate::ids::{LeaseId, LockName, Metadata, Owner, RequestId};
use crate::limits::{EXCEPTIONS_MAX, LOCKS_PER_ACQUIRE_MAX};
use crate::requests::{acquire_fingerprint, fingerprint_with, many_fingerprint};
use crate::terms::Terms;
use crate::time::{Grace, Wait};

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
    /// Separates a repeat from another request with the same id.
    pub(crate) fingerprint: u64,
}

/// The claims of a request, in the form that the log has.
pub(crate) enum Claims<'a> {
    One(Claim),
    List(&'a [Claim]),
}

impl<'a> From<&'a Acquire> for LockRequest<'a> {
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

    /// Whether one of the locks is enough.
    pub(crate) fn is_any(&self) -> bool {
        self.terms.is_some_and(|terms| terms.is_any)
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
            && self.wait.ms() == 0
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
