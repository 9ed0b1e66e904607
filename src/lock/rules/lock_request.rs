//! The normalized form of a lock request.
//!
//! The log has four acquire commands, each with or without an account, and their encodings cannot
//! change. All of them are converted to one [`LockRequest`], so that the rules exist only once. The
//! original form then matters only for the fingerprint and for [`LockRequest::single`].

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

use crate::state::dedup::{
    acquire_fingerprint, fingerprint_of_named, fingerprint_with, many_fingerprint,
};
use crate::state::lease::LeaseExtras;
use crate::state::named_holder_table::HolderLink;
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::named::{AcquireExtended, AsHolder, NewHolderTtl, TakeOver};
use crate::types::command::{Acquire, AcquireMany, AcquireWithOptions, Claim, LeaseLifetime, Mode};
use crate::types::ids::{LeaseId, LockName, Metadata, Owner, RequestId};
use crate::types::limits::{EXCEPTIONS_MAX, LOCKS_PER_ACQUIRE_MAX};
use crate::types::outcome::{Grant, Outcome};
use crate::types::time::{Grace, LeaseTime, Wait};

/// A request for one or more locks, normalized from any acquire command. The undocumented fields
/// correspond to those of [`AcquireMany`].
pub(crate) struct LockRequest<'a> {
    pub(crate) claims: Claims<'a>,
    pub(crate) owner: &'a Owner,
    pub(crate) lifetime: LeaseLifetime,
    pub(crate) wait: Wait,
    pub(crate) grace: Grace,
    pub(crate) request_id: Option<RequestId>,
    pub(crate) metadata: &'a Metadata,
    pub(crate) options: Option<&'a AcquireOptions>,
    /// The named holder that gets the leases.
    pub(crate) link: Option<HolderLink>,
    pub(crate) holder_ttl: NewHolderTtl,
    /// For an inherited name: the leases of the enclosing commands.
    pub(crate) enclosing: &'a [LeaseId],
    /// Rejects the request unless the named holder already holds the locks.
    pub(crate) only_if_held: bool,
    pub(crate) take_over: Option<&'a TakeOver>,
    /// The number of locks that an any-of request needs, if more than one.
    pub(crate) any_count: Option<u8>,
    /// Distinguishes a retry from a different request that reuses the id.
    pub(crate) fingerprint: u64,
}

/// The claims of a request, in the form of the original command.
pub(crate) enum Claims<'a> {
    One(Claim),
    List(&'a [Claim]),
}

impl<'a> From<&'a Acquire> for LockRequest<'a> {
    #[inline]
    fn from(acquire: &'a Acquire) -> Self {
        let Acquire { lease_id, mode, lock_delay, lifetime, wait, grace, request_id, .. } = *acquire;
        let claim = Claim { lease_id, name: acquire.name.clone(), mode, lock_delay };
        let plain = Self::plain(claim, &acquire.owner, &acquire.metadata);
        Self { lifetime, wait, grace, request_id, fingerprint: acquire_fingerprint(acquire), ..plain }
    }
}

impl<'a> From<&'a AcquireMany> for LockRequest<'a> {
    fn from(many: &'a AcquireMany) -> Self {
        Self {
            claims: Claims::List(&many.claims),
            owner: &many.owner,
            lifetime: many.lifetime,
            wait: many.wait,
            grace: many.grace,
            request_id: many.request_id,
            metadata: &many.metadata,
            options: None,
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

impl<'a> From<&'a AcquireWithOptions> for LockRequest<'a> {
    fn from(asked: &'a AcquireWithOptions) -> Self {
        let plain = Self::from(&asked.request);
        let fingerprint = fingerprint_with(plain.fingerprint, asked);
        Self { options: Some(&asked.options), fingerprint, ..plain }
    }
}

impl<'a> From<&'a AcquireExtended> for LockRequest<'a> {
    fn from(with: &'a AcquireExtended) -> Self {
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
    /// Builds a request for one lock without a wait, a TTL or a request id.
    pub(crate) fn plain(claim: Claim, owner: &'a Owner, metadata: &'a Metadata) -> Self {
        Self {
            claims: Claims::One(claim),
            owner,
            lifetime: LeaseLifetime::Forever,
            wait: Wait::NONE,
            grace: Grace::NONE,
            request_id: None,
            metadata,
            options: None,
            link: None,
            holder_ttl: NewHolderTtl::Keep,
            enclosing: &[],
            only_if_held: false,
            take_over: None,
            any_count: None,
            fingerprint: 0,
        }
    }

    /// Returns one claim per lock. The client identifies the request by the lease id of the first.
    pub(crate) fn claims(&self) -> &[Claim] {
        match &self.claims {
            Claims::One(claim) => core::slice::from_ref(claim),
            Claims::List(claims) => claims,
        }
    }

    /// Returns the only claim of a single-lock request. Otherwise the leases form a group and the
    /// outcome is a list. A list without options is a group even if it has only one claim.
    pub(crate) fn single(&self) -> Option<&Claim> {
        match &self.claims {
            Claims::One(claim) => Some(claim),
            Claims::List([claim]) if self.options.is_some() => Some(claim),
            Claims::List(_) => None,
        }
    }

    /// Whether this is an any-of request, which needs only one or some of its locks.
    pub(crate) fn is_any(&self) -> bool {
        self.options.is_some_and(|options| options.is_any)
    }

    /// Returns the number of locks that the request needs.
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

    /// Returns the deadline of a wait that starts now.
    pub(crate) fn wait_until(&self, now: LeaseTime) -> LeaseTime {
        if self.is_background() { LeaseTime(u64::MAX) } else { now.plus_ms(self.wait.ms()) }
    }

    /// Builds the outcome that reports these grants.
    pub(crate) fn granted(&self, mut grants: impl Iterator<Item = Box<Grant>>) -> Outcome {
        if self.single().is_some() || (self.is_any() && self.any_count.is_none()) {
            return grants.next().map_or(Outcome::Done, Outcome::Granted);
        }
        Outcome::GrantedMany(grants.map(|grant| *grant).collect())
    }

    /// Whether the request is a freeze. Only a list can be one.
    pub(crate) fn is_freeze(&self) -> bool {
        matches!(self.claims, Claims::List(claims) if has_freeze(claims))
    }

    /// Whether the claims are within the limit, have distinct names and lease ids, and are
    /// consistent with the options.
    pub(crate) fn is_valid(&self) -> bool {
        let Claims::List(claims) = self.claims else { return true };
        let names: BTreeSet<&LockName> = claims.iter().map(|claim| &claim.name).collect();
        let ids: BTreeSet<LeaseId> = claims.iter().map(|claim| claim.lease_id).collect();
        (1..=LOCKS_PER_ACQUIRE_MAX).contains(&claims.len())
            && names.len() == claims.len()
            && ids.len() == claims.len()
            && self.options.is_none_or(|options| self.suits(options))
            && self.suits_holder()
            && self
                .any_count
                .is_none_or(|count| self.is_any() && (2..=claims.len()).contains(&count.into()))
            && (self.take_over.is_none() || (claims.len() == 1 && !self.is_freeze()))
    }

    fn suits(&self, options: &AcquireOptions) -> bool {
        if self.is_freeze() {
            return self.is_valid_freeze(options);
        }
        let are_exclusive = self.claims().iter().all(|claim| claim.mode == Mode::Exclusive);
        options.except.is_empty()
            && (!options.is_any || (are_exclusive && options.build.is_none()))
            && (options.build.is_none() || (are_exclusive && self.claims().len() == 1))
    }

    /// A freeze is shared, never waits, has no session and no lock-delay, and accepts only a
    /// maximum hold time and exceptions as options.
    fn is_valid_freeze(&self, options: &AcquireOptions) -> bool {
        let [claim] = self.claims() else { return false };
        let plain = AcquireOptions {
            max_hold: options.max_hold,
            except: options.except.clone(),
            ..AcquireOptions::default()
        };
        claim.mode == Mode::Shared
            && claim.lock_delay.ms() == 0
            && !self.may_wait()
            && !matches!(self.lifetime, LeaseLifetime::Session(_))
            && *options == plain
            && options.except.len() <= EXCEPTIONS_MAX
    }
}

impl AcquireWithOptions {
    /// Whether this request is a freeze.
    pub fn is_freeze(&self) -> bool {
        has_freeze(&self.request.claims)
    }
}

fn has_freeze(claims: &[Claim]) -> bool {
    claims.iter().any(|claim| claim.name.frozen().is_some())
}

impl LeaseExtras {
    /// Builds the extras of a claim's lease: the options of the request and its group membership.
    /// The first lease lists the whole group.
    pub(crate) fn of(request: &LockRequest<'_>, claim: &Claim) -> Option<Self> {
        let membership = match request.claims() {
            all @ [first, ..] if request.single().is_none() => {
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
        match request.options {
            Some(options) => Some(Self::with(options, membership)),
            None => membership,
        }
    }
}
