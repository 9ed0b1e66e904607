//! Acquire options in the reference model: freezes, builds, priorities and pools.

use std::collections::BTreeSet;

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{Acquire, AcquireWithOptions, Command, LeaseLifetime, Mode};
use oarlock_core::ids::{LeaseId, LockName, Reason};
use oarlock_core::outcome::{
    Contention, EndReason, Freeze, FrozenLock, HOLDERS_SHOWN_MAX, Outcome, Rejection,
};
use oarlock_core::time::LeaseTime;

use super::multi_lock::single_acquire;
use super::{LockRequest, ObjectId, ReferenceModel, rejected};

/// Pending work after a freeze of a prefix has ended. Each `Advance` visits more of the locks under
/// the prefix, in name order, and grants their waiters.
pub(super) struct PendingThaw {
    pub(super) since: LeaseTime,
    covered: String,
    after: Option<LockName>,
}

fn is_below(covered: &str, name: &str) -> bool {
    match covered {
        "/" => true,
        prefix if prefix.ends_with('/') => name.starts_with(prefix),
        other => other == name,
    }
}

fn passes(terms: &AcquireOptions, freeze: LeaseId) -> bool {
    match terms.passes.as_deref() {
        None => false,
        Some(FreezeBypass::Under(id)) => *id == freeze,
        Some(FreezeBypass::All(_)) => true,
    }
}

fn has_valid_options(params: &AcquireWithOptions) -> bool {
    let (claims, terms) = (&params.request.claims, &params.terms);
    let exclusive = claims.iter().all(|request| request.mode == Mode::Exclusive);
    let freezes = claims.iter().any(|request| request.name.frozen().is_some());
    if freezes {
        let is_bare = terms.min_hold.is_none()
            && terms.build.is_none()
            && terms.priority.number() == 0
            && !terms.is_any
            && terms.passes.is_none();
        return is_bare
            && claims.len() == 1
            && claims[0].mode == Mode::Shared
            && claims[0].lock_delay.ms() == 0
            && params.request.wait.ms() == 0
            && !matches!(params.request.term, LeaseLifetime::Session(_));
    }
    let builds = terms.build.is_none() || (claims.len() == 1 && exclusive && !terms.is_any);
    terms.except.is_empty() && builds && (!terms.is_any || exclusive)
}

impl ReferenceModel {
    /// Returns the freezes that cover a lock, widest first.
    pub(super) fn freezes_of(&self, name: &LockName) -> Vec<&LockRequest> {
        let covers = |request: &&LockRequest| {
            let covered = request.params.name.frozen();
            name.frozen().is_none()
                && covered.is_some_and(|covered| is_below(covered, name.as_str()))
                && !request
                    .terms
                    .except
                    .iter()
                    .any(|except| is_below(except.as_str(), name.as_str()))
        };
        let mut freezes: Vec<&LockRequest> = self.requests.iter().filter(covers).collect();
        freezes.sort_by_key(|request| {
            let covered = request.params.name.frozen().unwrap_or_default();
            (covered != "/", covered.len(), request.holding().map(|holding| holding.token))
        });
        freezes
    }

    pub(super) fn is_frozen(&self, name: &LockName, terms: &AcquireOptions) -> bool {
        self.freezes_of(name).iter().any(|freeze| !passes(terms, freeze.params.lease_id))
    }

    fn shown(&self, freeze: &LockRequest) -> Freeze {
        let id = freeze.params.lease_id;
        let token = freeze.holding().expect("a freeze never waits").token;
        let mut holders = self.holders(&freeze.params.name, usize::MAX).into_iter();
        Freeze {
            covers: LockName::new(freeze.params.name.frozen().expect("a freeze")).expect("a name"),
            holder: holders.find(|it| it.token == token).unwrap_or_else(|| panic!("{id:?} holds")),
            except: freeze.terms.except.clone(),
        }
    }

    pub(super) fn frozen(&self, name: &LockName) -> Rejection {
        let freezes = self.freezes_of(name).into_iter().take(HOLDERS_SHOWN_MAX);
        let freezes = freezes.map(|freeze| self.shown(freeze)).collect();
        Rejection::Frozen(Box::new(FrozenLock { lock: self.contention(name), freezes }))
    }

    pub(crate) fn freezes(&self) -> Vec<Freeze> {
        let all = self.requests.iter().filter(|request| request.params.name.frozen().is_some());
        let mut freezes: Vec<Freeze> = all.map(|freeze| self.shown(freeze)).collect();
        freezes.sort_by(|one, other| {
            one.covers.cmp(&other.covers).then(one.holder.token.cmp(&other.holder.token))
        });
        freezes
    }

    pub(super) fn contention_with_freezes(&self, name: &LockName) -> Contention {
        let mut found = self.contention(name);
        if found.holders.is_empty() {
            let freezes = self.freezes_of(name).into_iter().take(HOLDERS_SHOWN_MAX);
            found.holders = freezes.map(|freeze| self.shown(freeze).holder).collect();
            found.holder_count = found.holders.len() as u64;
        }
        found
    }

    pub(super) fn check_build(&self, name: &LockName, terms: &AcquireOptions) -> Option<Rejection> {
        let build = terms.build?;
        let granted = self.builds.iter().find(|(other, _, _)| other == name).map(|it| it.1);
        let newer =
            self.queue_of(name).filter(|it| self.is_superseded(name, terms, Some(&it.terms)));
        let newest = newer.filter_map(|request| request.terms.build).chain(granted).max();
        let overrides = matches!(terms.passes.as_deref(), Some(FreezeBypass::All(_)));
        if let Some(newest) = newest.filter(|newest| *newest > build && !overrides) {
            return Some(Rejection::Superseded { build: newest });
        }
        let values = self.facts.iter().filter(|fact| fact.value.is_some()).count();
        let limit = self.limits.values_max;
        let is_full = self.level < 6 && granted.is_none() && values + self.builds.len() >= limit;
        is_full.then_some(Rejection::ValuesFull { limit: limit as u64 })
    }

    pub(super) fn note_build(&mut self, id: LeaseId) {
        let request = self.find(id).expect("granted");
        let Some(build) = request.terms.build else { return };
        let name = request.params.name.clone();
        self.note_newest(&name, build, id);
    }

    fn note_newest(&mut self, name: &LockName, build: u64, lease_id: LeaseId) {
        let mut charges = self.charges.iter().chain(&self.pending_charge);
        let owner = charges.find(|(known, _)| *known == ObjectId::Lease(lease_id));
        self.build_owners.insert(name.clone(), owner.filter(|_| self.level >= 7).map(|it| it.1));
        self.builds.retain(|(other, _, _)| other != name);
        self.builds.push((name.clone(), build, self.clock.plus_ms(self.limits.build_kept_ms)));
        self.evict_oldest_builds();
        if self.level >= 6 {
            self.supersede_waiters(name, (build, None));
        }
    }

    pub(super) fn evict_oldest_builds(&mut self) {
        while self.level >= 6 && self.builds.len() > self.limits.builds_max {
            let owned_alike = |name: &LockName| {
                let owner = self.build_owners[name];
                self.builds.iter().filter(|other| self.build_owners[&other.0] == owner).count()
            };
            let oldest = self.builds.iter().min_by_key(|(name, _, until)| {
                (std::cmp::Reverse(owned_alike(name)), *until, name)
            });
            let oldest = oldest.expect("too many").0.clone();
            self.builds.retain(|(name, _, _)| *name != oldest);
            self.drop_if_free(&oldest);
        }
    }

    /// Returns whether a newer build supersedes the request. `newer` has the options of the newer
    /// request, or is `None` if that build already holds the lock.
    fn is_superseded(
        &self,
        name: &LockName,
        terms: &AcquireOptions,
        newer: Option<&AcquireOptions>,
    ) -> bool {
        let against = |terms: &AcquireOptions| -> BTreeSet<LeaseId> {
            let freezes = self.freezes_of(name).into_iter().map(|freeze| freeze.params.lease_id);
            freezes.filter(|id| !passes(terms, *id)).collect()
        };
        let overrides = matches!(terms.passes.as_deref(), Some(FreezeBypass::All(_)));
        // Every freeze that blocks the newer build must also block the older one.
        let is_blocked = newer.is_none_or(|newer| against(newer).is_subset(&against(terms)));
        self.level < 6 || (!overrides && is_blocked)
    }

    /// Returns how many waiters with a build number would remain in the queue with the new request.
    pub(super) fn builds_beside(&self, name: &LockName, terms: &AcquireOptions) -> usize {
        let builds = self.queue_of(name).filter(|request| request.terms.build.is_some());
        let stays = |request: &&LockRequest| {
            request.terms.build >= terms.build
                || (self.level >= 6 && !self.is_superseded(name, &request.terms, Some(terms)))
        };
        builds.filter(stays).count()
    }

    /// Returns the queue as clients see it. While the lock is frozen, waiters with a bypass are
    /// listed first.
    pub(super) fn visible_queue<'a>(&'a self, name: &'a LockName) -> Vec<&'a LockRequest> {
        let mut line: Vec<&LockRequest> = self.queue_of(name).collect();
        if self.level >= 6 && self.is_frozen(name, &AcquireOptions::default()) {
            line.sort_by_key(|request| request.terms.passes.is_none());
        }
        line
    }

    /// Returns the next eligible waiter: the first that no freeze blocks. Below level 6, blocked
    /// waiters are not skipped.
    pub(super) fn next_waiter<'a>(&'a self, name: &'a LockName) -> Option<&'a LockRequest> {
        if self.level < 6 {
            return self.queue_of(name).next().filter(|first| !self.is_frozen(name, &first.terms));
        }
        let is_frozen = |id: &LeaseId| {
            let request = self.find(*id).expect("all wait together");
            self.is_frozen(&request.params.name, &request.terms)
        };
        self.queue_of(name).find(|request| {
            let alone = request.group.is_empty() || request.terms.is_any;
            !if alone {
                is_frozen(&request.params.lease_id)
            } else {
                request.group.iter().any(is_frozen)
            }
        })
    }

    /// A new freeze may block multi-lock requests. Grants the waiters that were queued behind those
    /// requests.
    pub(super) fn grant_behind_frozen(&mut self, freeze: &LockName) {
        let Some(covered) = freeze.frozen() else { return };
        let is_covered = |id: &LeaseId| {
            self.find(*id).is_some_and(|request| is_below(covered, request.params.name.as_str()))
        };
        let waits = self.requests.iter().filter(|request| request.holding().is_none());
        let blocked = waits.filter(|it| !it.terms.is_any && it.group.iter().any(is_covered));
        let names: BTreeSet<LockName> =
            blocked.map(|request| request.params.name.clone()).collect();
        for name in &names {
            self.grant_waiters(name);
        }
    }

    /// Handles the end of a freeze. For a single lock, returns that lock, whose waiters can be
    /// granted now. For a prefix, schedules the work for `Advance`.
    pub(super) fn thaw(&mut self, name: &LockName) -> Vec<LockName> {
        let Some(covered) = name.frozen().map(str::to_string) else { return Vec::new() };
        if !covered.ends_with('/') {
            return vec![LockName::new(&covered).expect("a name")];
        }
        self.thaws.retain(|thaw| thaw.covered != covered);
        self.thaws.push(PendingThaw { since: self.clock, covered, after: None });
        Vec::new()
    }

    pub(super) fn continue_thaws(&mut self) {
        let mut left = self.limits.thawed_per_advance_max;
        while left > 0 && !self.budget.is_exhausted() {
            self.thaws.sort_by(|a, b| (a.since, &a.covered).cmp(&(b.since, &b.covered)));
            let Some(thaw) = self.thaws.first() else { return };
            let covered = thaw.covered.clone();
            let is_next = |name: &LockName| {
                name.frozen().is_none()
                    && is_below(&covered, name.as_str())
                    && thaw.after.as_ref() < Some(name)
            };
            let names: BTreeSet<LockName> =
                self.facts.iter().map(|fact| fact.name.clone()).filter(is_next).collect();
            let is_last = names.len() < left;
            let mut looked = 0;
            for name in names.iter().take(left) {
                if self.budget.is_exhausted() {
                    break;
                }
                if self.has_grantable_queue(name) {
                    self.grant_waiters(name);
                }
                self.thaws[0].after = Some(name.clone());
                looked += 1;
            }
            if is_last && looked == names.len() {
                self.thaws.remove(0);
            }
            left -= if self.level < 6 { looked } else { looked.max(1) };
        }
    }

    pub(super) fn acquire_as(&mut self, params: &AcquireWithOptions, command: &Command) -> Outcome {
        let (many, terms) = (&params.request, &params.terms);
        let claims: Vec<Acquire> =
            (0..many.claims.len()).map(|index| single_acquire(many, index)).collect();
        let names: BTreeSet<&LockName> = claims.iter().map(|request| &request.name).collect();
        if claims.is_empty() || names.len() < claims.len() || !has_valid_options(params) {
            return rejected(Rejection::ClaimsInvalid);
        }
        match self.find_duplicate(many.request_id, command) {
            Some(ObjectId::Lease(id)) => return self.attach(id, id == claims[0].lease_id),
            Some(ObjectId::Session(_) | ObjectId::Other) => {
                return rejected(Rejection::RequestIdReused);
            }
            None => {}
        }
        let known = |id: LeaseId| self.find(id).is_some() || self.ended(id).is_some();
        if claims.iter().any(|request| known(request.lease_id)) {
            return rejected(Rejection::RequestIdReused);
        }
        let shared = if claims.len() == 1 { self.held_by_session(&claims[0]) } else { None };
        let free = claims.iter().find(|request| {
            self.check_lock(request, terms).is_none() && self.fits_now(request, terms)
        });
        let takes_one = terms.is_any && free.is_some();
        let is_easy = takes_one || shared.is_some();
        if let Some(rejection) = self.check_options(&claims, terms, takes_one, is_easy) {
            return rejected(rejection);
        }
        if let Some(first) = shared {
            let outcome = self.reacquire(&claims[0], command, &first);
            let newest = self.builds.iter().find(|(name, ..)| *name == claims[0].name);
            if self.level >= 6 && terms.build > newest.map(|(_, build, _)| *build) {
                self.note_newest(
                    &claims[0].name,
                    terms.build.expect("a newer one"),
                    claims[0].lease_id,
                );
            }
            return outcome;
        }
        if let Some(free) = free.filter(|_| terms.is_any).cloned() {
            let (lease_id, request_id) = (claims[0].lease_id, many.request_id);
            let request = Acquire { lease_id, request_id, ..free };
            return self.begin(&[request], terms, command, true);
        }
        let is_immediate =
            !terms.is_any && claims.iter().all(|request| self.fits_now(request, terms));
        self.begin(&claims, terms, command, is_immediate)
    }

    fn check_options(
        &self,
        claims: &[Acquire],
        terms: &AcquireOptions,
        takes_one: bool,
        is_easy: bool,
    ) -> Option<Rejection> {
        let limits = &self.limits;
        let size = if takes_one { 1 } else { claims.len() };
        if claims[0].request_id.is_some() && self.request_count() >= self.requests_max() {
            return Some(Rejection::AnswersFull { limit: self.requests_max() as u64 });
        }
        let session = match claims[0].term {
            LeaseLifetime::Session(id) => Some(id),
            LeaseLifetime::Ttl(_) | LeaseLifetime::Forever => None,
        };
        if let Some(id) = session
            && self.session_info(id).is_none()
        {
            return Some(self.session_gone(id));
        }
        if takes_one || !is_easy {
            let tokens = if terms.is_any { 1 } else { claims.len() };
            if self.token + tokens as u64 > limits.token_max {
                return Some(Rejection::TokensExhausted);
            }
            let is_freeze = claims[0].name.frozen().is_some();
            if is_freeze && self.freezes().len() >= limits.freezes_max {
                return Some(Rejection::FreezesFull { limit: limits.freezes_max as u64 });
            }
            let mut rejections =
                claims.iter().filter_map(|request| self.check_lock(request, terms));
            let fits = claims.iter().all(|request| self.fits_now(request, terms));
            if !takes_one && let Some(rejection) = rejections.next() {
                return Some(rejection);
            }
            if !takes_one
                && !fits
                && let Some(rejection) = self.full_queue(claims)
            {
                return Some(rejection);
            }
            if !terms.is_any
                && !fits
                && let Some(cycle) = self.cycle(claims, Some(self.rank(claims, terms)))
            {
                return Some(Rejection::Deadlock(cycle));
            }
        }
        let per_session = limits.leases_per_session_max;
        if session.is_some_and(|id| self.leases_of(id).len() + size > per_session) {
            return Some(Rejection::SessionLeasesFull { limit: per_session as u64 });
        }
        let full = self.requests.len() + self.closed_count() + size > limits.leases_max;
        full.then_some(Rejection::LeasesFull { limit: limits.leases_max as u64 })
    }

    fn begin(
        &mut self,
        claims: &[Acquire],
        terms: &AcquireOptions,
        command: &Command,
        is_immediate: bool,
    ) -> Outcome {
        let ids: Vec<LeaseId> = claims.iter().map(|request| request.lease_id).collect();
        let group = if ids.len() > 1 { ids } else { Vec::new() };
        let (mut grants, mut positions) = (Vec::new(), Vec::new());
        let rank = self.rank(claims, terms);
        for request in claims {
            let replaced =
                terms.build.map(|it| self.supersede_waiters(&request.name, (it, Some(terms))));
            let replaced = replaced.unwrap_or_default();
            self.adopt_permit_limit(request);
            self.push(request, command, group.clone());
            let pushed = self.request_mut(request.lease_id).expect("just pushed");
            pushed.terms = terms.clone();
            pushed.queue_key.0 = rank;
            let left = replaced.into_iter().filter(|queue_key| queue_key.0 >= rank.min(2));
            pushed.queue_key = left.chain([pushed.queue_key]).min().expect("one");
            if is_immediate {
                self.grant_lease(request.lease_id, false);
                grants.push(self.grant(request.lease_id).expect("granted"));
            } else {
                let queued = self.emit_queued(request);
                let position = self.position(request.lease_id);
                positions.push(oarlock_core::outcome::QueuePosition { position, ..queued });
            }
        }
        if !is_immediate || terms.build.is_some() {
            for request in claims {
                self.grant_waiters(&request.name);
            }
        }
        match (is_immediate, claims.len()) {
            (true, 1) => Outcome::Granted(Box::new(grants.remove(0))),
            (true, _) => Outcome::GrantedMany(grants),
            (false, 1) => Outcome::Queued(positions.remove(0)),
            (false, _) => Outcome::QueuedMany(positions),
        }
    }

    /// Returns the queue rank of a request; lower goes first. An override has rank 0. Below level
    /// 6, a request under a freeze that covers all its locks has rank 1. Otherwise the priority
    /// decides.
    fn rank(&self, claims: &[Acquire], terms: &AcquireOptions) -> u8 {
        let is_under = |id: LeaseId| {
            claims.iter().all(|request| {
                self.freezes_of(&request.name).iter().any(|freeze| freeze.params.lease_id == id)
            })
        };
        match terms.passes.as_deref() {
            Some(FreezeBypass::All(_)) => 0,
            Some(FreezeBypass::Under(id)) if self.level < 6 && is_under(*id) => 1,
            _ => 11 - terms.priority.number(),
        }
    }

    /// Ends the waiters that a build supersedes, and returns their queue keys.
    fn supersede_waiters(
        &mut self,
        name: &LockName,
        (build, terms): (u64, Option<&AcquireOptions>),
    ) -> Vec<(u8, u64)> {
        let others = self.queue_of(name).filter(|request| {
            let other = request.terms.build;
            other.is_some_and(|it| it < build || (self.level < 6 && it > build))
                && self.is_superseded(name, &request.terms, terms)
        });
        let mut others: Vec<(Option<u64>, (u8, u64), LeaseId)> = others
            .map(|request| (request.terms.build, request.queue_key, request.params.lease_id))
            .collect();
        others.sort_unstable();
        let reason = Reason::new(&format!("build {build} took its place")).expect("a reason");
        for (_, _, id) in &others {
            self.end(*id, EndReason::Superseded, Some(&reason));
        }
        others.into_iter().map(|(_, queue_key, _)| queue_key).collect()
    }

    /// Grants a pool request the lock that the lease `chosen` waits for. Returns the other locks,
    /// whose queues the request leaves.
    pub(super) fn grant_from_pool(&mut self, chosen: LeaseId, detached: bool) -> Vec<LockName> {
        let group = self.find(chosen).expect("a waiter").group.clone();
        let Some(first) = group.first().copied() else {
            self.grant_lease_as(chosen, true, detached);
            return Vec::new();
        };
        if chosen != first {
            let state = |request: &LockRequest| {
                (request.params.name.clone(), request.params.lock_delay, request.queue_key)
            };
            let (one, other) =
                (state(self.find(first).expect("it")), state(self.find(chosen).expect("it")));
            for (id, (name, lock_delay, queue_key)) in [(first, other), (chosen, one)] {
                let request = self.request_mut(id).expect("a waiter");
                (request.params.name, request.params.lock_delay, request.queue_key) =
                    (name, lock_delay, queue_key);
            }
        }
        let others = group.iter().filter(|id| **id != first);
        let left = others.filter_map(|id| self.end(*id, EndReason::Released, None));
        let left = left.map(|ended| ended.name).collect();
        self.request_mut(first).expect("a waiter").group.clear();
        self.grant_lease_as(first, true, detached);
        left
    }
}
