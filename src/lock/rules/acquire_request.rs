//! An acquire as the rules see it: its fingerprint, its validity, and what follows from its fields.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::must_exist::MustExist;
use crate::state::lease::{LeaseExtras, Membership};
use crate::types::acquire_options::AcquireOptions;
use crate::types::command::{Acquire, Claim, LeaseLifetime, Mode};
use crate::types::ids::{LeaseId, LockName};
use crate::types::level_rules::Rules;
use crate::types::limits::{EXCEPTIONS_MAX, LOCKS_PER_ACQUIRE_MAX};
use crate::types::time::LeaseTime;

/// An acquire, with the fingerprint of the request that the client sent.
///
/// A rule may continue with a modified acquire, for example with only the chosen locks of a pool.
/// The leases must still get the original fingerprint, so that a retry is recognized.
pub(crate) struct FingerprintedAcquire<'a> {
    acquire: &'a Acquire,
    pub(crate) fingerprint: u64,
}

impl<'a> FingerprintedAcquire<'a> {
    pub(crate) fn new(acquire: &'a Acquire) -> Self {
        Self { acquire, fingerprint: acquire.fingerprint() }
    }

    /// Returns the request that continues this one with a modified acquire.
    pub(crate) fn modified<'b>(&self, acquire: &'b Acquire) -> FingerprintedAcquire<'b> {
        FingerprintedAcquire { acquire, fingerprint: self.fingerprint }
    }
}

impl Deref for FingerprintedAcquire<'_> {
    type Target = Acquire;

    fn deref(&self) -> &Acquire {
        self.acquire
    }
}

impl Acquire {
    /// Returns the number of locks that the request needs.
    pub(crate) fn needed(&self) -> usize {
        if self.is_any() { self.any_count().map_or(1, usize::from) } else { self.claims().len() }
    }

    /// Whether it waits without a connection and without a deadline.
    pub(crate) fn is_background(&self) -> bool {
        self.holder().is_some_and(|holder| holder.role().is_background())
    }

    pub(crate) fn may_wait(&self) -> bool {
        self.wait.ms() > 0 || self.is_background()
    }

    /// Whether the request has the shortest wait, with which a client makes a rejection final.
    pub(crate) fn confirms_rejection(&self, rules: Rules) -> bool {
        self.wait.ms() == 1 && rules.confirms_rejections()
    }

    /// Whether the request may join a queue.
    pub(crate) fn may_queue(&self, rules: Rules) -> bool {
        self.is_background() || (self.may_wait() && !self.confirms_rejection(rules))
    }

    /// Returns the deadline of a wait that starts now.
    pub(crate) fn wait_until(&self, now: LeaseTime) -> LeaseTime {
        if self.is_background() { LeaseTime(u64::MAX) } else { now.plus_ms(self.wait.ms()) }
    }

    /// Whether the claims (one for each lock) are within the limit, have distinct names and lease
    /// ids, and are consistent with the optional fields of the request.
    pub(crate) fn is_valid(&self) -> bool {
        // None of the checks can fail for a plain acquire, and the sets would cost allocations.
        if self.plain_claim().is_some() {
            return true;
        }

        let claims = self.claims();
        let names: BTreeSet<&LockName> = claims.iter().map(|claim| &claim.name).collect();
        let ids: BTreeSet<LeaseId> = claims.iter().map(|claim| claim.lease_id).collect();
        let are_distinct = names.len() == claims.len() && ids.len() == claims.len();
        if !(1..=LOCKS_PER_ACQUIRE_MAX).contains(&claims.len()) || !are_distinct {
            return false;
        }

        // A count of 1 is stored as `None`, so the range starts at 2.
        if let Some(any_count) = self.any_count() {
            let is_in_range = (2..=claims.len()).contains(&usize::from(any_count));
            if !self.is_any() || !is_in_range {
                return false;
            }
        }

        if self.take_over().is_some() && (claims.len() != 1 || self.is_freeze()) {
            return false;
        }
        self.options().is_none_or(|options| self.suits(options)) && self.suits_holder()
    }

    /// Whether the options can apply to the claims.
    fn suits(&self, options: &AcquireOptions) -> bool {
        if self.is_freeze() {
            return self.is_valid_freeze(options);
        }
        // Only a freeze has exceptions.
        if !options.except.is_empty() || options.covers_below {
            return false;
        }
        // Later commands set these on the lease.
        if options.keeps_on_loss || options.earlier_wait_ms > 0 {
            return false;
        }

        // Builds are ordered on one exclusive lock, and only a build has a pipeline. A pool consists
        // of exclusive locks.
        let are_exclusive = self.claims().iter().all(|claim| claim.mode == Mode::Exclusive);
        if options.build.is_some() {
            return are_exclusive && self.claims().len() == 1 && !options.is_any;
        }
        options.pipeline.is_none() && (are_exclusive || !options.is_any)
    }

    /// A freeze is shared, never waits, has no session and no lock-delay, and accepts only a
    /// maximum hold time and exceptions as options.
    fn is_valid_freeze(&self, options: &AcquireOptions) -> bool {
        let [claim] = self.claims() else { return false };
        let allowed_options = AcquireOptions {
            max_hold: options.max_hold,
            except: options.except.clone(),
            covers_below: options.covers_below,
            ..AcquireOptions::default()
        };
        claim.mode == Mode::Shared
            && claim.lock_delay.ms() == 0
            && !self.may_wait()
            && !matches!(self.lifetime, LeaseLifetime::Session(_))
            && *options == allowed_options
            && options.except.len() <= EXCEPTIONS_MAX
    }
}

/// Returns the `chosen` claims of an any-of request with the lease ids of its first `claims`, by
/// which the client identifies the request.
pub(crate) fn with_first_lease_ids<'a>(
    claims: &[Claim],
    chosen: impl Iterator<Item = &'a Claim>,
) -> Vec<Claim> {
    let pairs = claims.iter().zip(chosen);
    pairs.map(|(first, chosen)| Claim { lease_id: first.lease_id, ..chosen.clone() }).collect()
}

impl LeaseExtras {
    /// Builds the extras of a claim's lease: the options of the request and its group membership.
    pub(crate) fn of(request: &Acquire, claim: &Claim) -> Self {
        let membership = Membership::of(request, claim).map(Box::new);
        let options = request.options().map(|options| Box::new(options.clone()));
        Self { options, membership, ..Self::default() }
    }
}

impl Membership {
    /// Returns the place of a claim's lease in its group, or `None` for a single lease.
    fn of(request: &Acquire, claim: &Claim) -> Option<Self> {
        if request.single().is_some() {
            return None;
        }

        let first = request.claims().first().must_exist()?.lease_id;
        if claim.lease_id != first {
            return Some(Self::Member { first });
        }
        let all = request.claims().iter().map(|claim| claim.lease_id).collect();
        Some(Self::First { all, any_count: request.any_count() })
    }
}
