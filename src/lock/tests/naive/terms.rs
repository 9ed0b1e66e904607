//! Terms of requests in the naive model: freezes, builds, and any one of several locks.

use std::collections::BTreeSet;

use oarlock_core::command::{Acquire, AcquireAs, Command, LeaseTerm, Mode};
use oarlock_core::ids::{LeaseId, LockName, Reason};
use oarlock_core::outcome::{
    Contention, EndReason, Freeze, Frozen, HOLDERS_SHOWN_MAX, Outcome, Rejection,
};
use oarlock_core::terms::{Passes, Terms};
use oarlock_core::time::LeaseTime;

use super::together::alone;
use super::{Claim, Known, Naive, rejected};

/// Locks below a prefix that wait for an advance, because a freeze ended.
pub(super) struct Thaw {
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

fn passes(terms: &Terms, freeze: LeaseId) -> bool {
    match terms.passes.as_deref() {
        None => false,
        Some(Passes::Under(id)) => *id == freeze,
        Some(Passes::All(_)) => true,
    }
}

fn is_sensible(asked: &AcquireAs) -> bool {
    let (claims, terms) = (&asked.request.claims, &asked.terms);
    let exclusive = claims.iter().all(|claim| claim.mode == Mode::Exclusive);
    let freezes = claims.iter().any(|claim| claim.name.frozen().is_some());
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
            && asked.request.wait.ms() == 0
            && !matches!(asked.request.term, LeaseTerm::Session(_));
    }
    let builds = terms.build.is_none() || (claims.len() == 1 && exclusive && !terms.is_any);
    terms.except.is_empty() && builds && (!terms.is_any || exclusive)
}

impl Naive {
    /// The freezes that cover a lock, the widest first.
    pub(super) fn freezes_of(&self, name: &LockName) -> Vec<&Claim> {
        let covers = |claim: &&Claim| {
            let covered = claim.asked.name.frozen();
            name.frozen().is_none()
                && covered.is_some_and(|covered| is_below(covered, name.as_str()))
                && !claim.terms.except.iter().any(|except| is_below(except.as_str(), name.as_str()))
        };
        let mut freezes: Vec<&Claim> = self.claims.iter().filter(covers).collect();
        freezes.sort_by_key(|claim| {
            let covered = claim.asked.name.frozen().unwrap_or_default();
            (covered != "/", covered.len(), claim.holding().map(|holding| holding.token))
        });
        freezes
    }

    pub(super) fn is_frozen(&self, name: &LockName, terms: &Terms) -> bool {
        self.freezes_of(name).iter().any(|freeze| !passes(terms, freeze.asked.lease_id))
    }

    fn shown(&self, freeze: &Claim) -> Freeze {
        let id = freeze.asked.lease_id;
        let token = freeze.holding().expect("a freeze never waits").token;
        let mut holders = self.holders(&freeze.asked.name, usize::MAX).into_iter();
        Freeze {
            covers: LockName::new(freeze.asked.name.frozen().expect("a freeze")).expect("a name"),
            holder: holders.find(|it| it.token == token).unwrap_or_else(|| panic!("{id:?} holds")),
            except: freeze.terms.except.clone(),
        }
    }

    pub(super) fn frozen(&self, name: &LockName) -> Rejection {
        let freezes = self.freezes_of(name).into_iter().take(HOLDERS_SHOWN_MAX);
        let freezes = freezes.map(|freeze| self.shown(freeze)).collect();
        Rejection::Frozen(Box::new(Frozen { lock: self.contention(name), freezes }))
    }

    pub(crate) fn freezes(&self) -> Vec<Freeze> {
        let all = self.claims.iter().filter(|claim| claim.asked.name.frozen().is_some());
        let mut freezes: Vec<Freeze> = all.map(|freeze| self.shown(freeze)).collect();
        freezes.sort_by(|one, other| {
            one.covers.cmp(&other.covers).then(one.holder.token.cmp(&other.holder.token))
        });
        freezes
    }

    pub(super) fn kept_by(&self, name: &LockName) -> Contention {
        let mut found = self.contention(name);
        if found.holders.is_empty() {
            let freezes = self.freezes_of(name).into_iter().take(HOLDERS_SHOWN_MAX);
            found.holders = freezes.map(|freeze| self.shown(freeze).holder).collect();
            found.holder_count = found.holders.len() as u64;
        }
        found
    }

    pub(super) fn refusal_of_build(&self, name: &LockName, terms: &Terms) -> Option<Rejection> {
        let build = terms.build?;
        let granted = self.builds.iter().find(|(other, _, _)| other == name).map(|it| it.1);
        let newer = self.queue_of(name).filter(|it| self.gives_way(name, terms, Some(&it.terms)));
        let newest = newer.filter_map(|claim| claim.terms.build).chain(granted).max();
        let overrides = matches!(terms.passes.as_deref(), Some(Passes::All(_)));
        if let Some(newest) = newest.filter(|newest| *newest > build && !overrides) {
            return Some(Rejection::Superseded { build: newest });
        }
        let values = self.facts.iter().filter(|fact| fact.value.is_some()).count();
        let limit = self.limits.values_max;
        let is_full = self.level < 6 && granted.is_none() && values + self.builds.len() >= limit;
        is_full.then_some(Rejection::ValuesFull { limit: limit as u64 })
    }

    pub(super) fn note_build(&mut self, id: LeaseId) {
        let claim = self.find(id).expect("granted");
        let Some(build) = claim.terms.build else { return };
        let name = claim.asked.name.clone();
        self.note_newest(&name, build);
    }

    fn note_newest(&mut self, name: &LockName, build: u64) {
        self.builds.retain(|(other, _, _)| other != name);
        self.builds.push((name.clone(), build, self.clock.plus_ms(self.limits.build_kept_ms)));
        self.forget_oldest_builds();
        if self.level >= 6 {
            self.replace_others(name, (build, None));
        }
    }

    pub(super) fn forget_oldest_builds(&mut self) {
        while self.level >= 6 && self.builds.len() > self.limits.builds_max {
            let oldest = self.builds.iter().min_by_key(|(name, _, until)| (*until, name));
            let oldest = oldest.expect("too many").0.clone();
            self.builds.retain(|(name, _, _)| *name != oldest);
            self.drop_if_free(&oldest);
        }
    }

    /// Whether a request steps back for another one with a newer build; `None` stands for a holder.
    fn gives_way(&self, name: &LockName, terms: &Terms, newer: Option<&Terms>) -> bool {
        let against = |terms: &Terms| -> BTreeSet<LeaseId> {
            let freezes = self.freezes_of(name).into_iter().map(|freeze| freeze.asked.lease_id);
            freezes.filter(|id| !passes(terms, *id)).collect()
        };
        let overrides = matches!(terms.passes.as_deref(), Some(Passes::All(_)));
        // At least what keeps out the newer one keeps out the older one.
        let is_kept_out = newer.is_none_or(|newer| against(newer).is_subset(&against(terms)));
        self.level < 6 || (!overrides && is_kept_out)
    }

    /// How many others would wait with a build beside a new one.
    pub(super) fn builds_beside(&self, name: &LockName, terms: &Terms) -> usize {
        let builds = self.queue_of(name).filter(|claim| claim.terms.build.is_some());
        let stays = |claim: &&Claim| {
            claim.terms.build >= terms.build
                || (self.level >= 6 && !self.gives_way(name, &claim.terms, Some(terms)))
        };
        builds.filter(stays).count()
    }

    /// The waiters of a lock as others see them: those that may pass a freeze go first while one covers the lock.
    pub(super) fn line_of<'a>(&'a self, name: &'a LockName) -> Vec<&'a Claim> {
        let mut line: Vec<&Claim> = self.queue_of(name).collect();
        if self.level >= 6 && self.is_frozen(name, &Terms::default()) {
            line.sort_by_key(|claim| claim.terms.passes.is_none());
        }
        line
    }

    /// The first waiter that no freeze keeps out.
    pub(super) fn next_at<'a>(&'a self, name: &'a LockName) -> Option<&'a Claim> {
        if self.level < 6 {
            return self.queue_of(name).next().filter(|first| !self.is_frozen(name, &first.terms));
        }
        let is_frozen = |id: &LeaseId| {
            let claim = self.find(*id).expect("all wait together");
            self.is_frozen(&claim.asked.name, &claim.terms)
        };
        self.queue_of(name).find(|claim| {
            let alone = claim.group.is_empty() || claim.terms.is_any;
            !if alone {
                is_frozen(&claim.asked.lease_id)
            } else {
                claim.group.iter().any(is_frozen)
            }
        })
    }

    /// After a freeze has begun: lets in those that stood behind requests for several locks which it keeps out.
    pub(super) fn let_others_pass(&mut self, freeze: &LockName) {
        let Some(covered) = freeze.frozen() else { return };
        let is_covered = |id: &LeaseId| {
            self.find(*id).is_some_and(|claim| is_below(covered, claim.asked.name.as_str()))
        };
        let waits = self.claims.iter().filter(|claim| claim.holding().is_none());
        let kept_out = waits.filter(|it| !it.terms.is_any && it.group.iter().any(is_covered));
        let names: BTreeSet<LockName> = kept_out.map(|claim| claim.asked.name.clone()).collect();
        for name in &names {
            self.settle(name);
        }
    }

    /// What has to be settled once a freeze of this name has ended.
    pub(super) fn thaw(&mut self, name: &LockName) -> Vec<LockName> {
        let Some(covered) = name.frozen().map(str::to_string) else { return Vec::new() };
        if !covered.ends_with('/') {
            return vec![LockName::new(&covered).expect("a name")];
        }
        self.thaws.retain(|thaw| thaw.covered != covered);
        self.thaws.push(Thaw { since: self.clock, covered, after: None });
        Vec::new()
    }

    pub(super) fn go_on_thawing(&mut self) {
        let mut left = self.limits.thawed_per_advance_max;
        while left > 0 && !self.room.is_short() {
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
                if self.room.is_short() {
                    break;
                }
                if self.is_awaited(name) {
                    self.settle(name);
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

    pub(super) fn acquire_as(&mut self, asked: &AcquireAs, command: &Command) -> Outcome {
        let (many, terms) = (&asked.request, &asked.terms);
        let claims: Vec<Acquire> = (0..many.claims.len()).map(|index| alone(many, index)).collect();
        let names: BTreeSet<&LockName> = claims.iter().map(|claim| &claim.name).collect();
        if claims.is_empty() || names.len() < claims.len() || !is_sensible(asked) {
            return rejected(Rejection::ClaimsInvalid);
        }
        match self.repeated(many.request_id, command) {
            Some(Known::Lease(id)) => return self.come_back(id, id == claims[0].lease_id),
            Some(Known::Session(_) | Known::Other) => return rejected(Rejection::RequestIdReused),
            None => {}
        }
        let known = |id: LeaseId| self.find(id).is_some() || self.ended(id).is_some();
        if claims.iter().any(|claim| known(claim.lease_id)) {
            return rejected(Rejection::RequestIdReused);
        }
        let shared = if claims.len() == 1 { self.held_already(&claims[0]) } else { None };
        let free = claims.iter().find(|claim| {
            self.refusal_of_lock(claim, terms).is_none() && self.fits_now(claim, terms)
        });
        let takes_one = terms.is_any && free.is_some();
        let is_easy = takes_one || shared.is_some();
        if let Some(rejection) = self.refusal_of_terms(&claims, terms, takes_one, is_easy) {
            return rejected(rejection);
        }
        if let Some(first) = shared {
            let outcome = self.share(&claims[0], command, &first);
            let newest = self.builds.iter().find(|(name, ..)| *name == claims[0].name);
            if self.level >= 6 && terms.build > newest.map(|(_, build, _)| *build) {
                self.note_newest(&claims[0].name, terms.build.expect("a newer one"));
            }
            return outcome;
        }
        if let Some(free) = free.filter(|_| terms.is_any).cloned() {
            let (lease_id, request_id) = (claims[0].lease_id, many.request_id);
            let claim = Acquire { lease_id, request_id, ..free };
            return self.begin(&[claim], terms, command, true);
        }
        let at_once = !terms.is_any && claims.iter().all(|claim| self.fits_now(claim, terms));
        self.begin(&claims, terms, command, at_once)
    }

    fn refusal_of_terms(
        &self,
        claims: &[Acquire],
        terms: &Terms,
        takes_one: bool,
        is_easy: bool,
    ) -> Option<Rejection> {
        let limits = &self.limits;
        let size = if takes_one { 1 } else { claims.len() };
        if claims[0].request_id.is_some() && self.request_count() >= limits.answers_max {
            return Some(Rejection::AnswersFull { limit: limits.answers_max as u64 });
        }
        let session = match claims[0].term {
            LeaseTerm::Session(id) => Some(id),
            LeaseTerm::Ttl(_) | LeaseTerm::Forever => None,
        };
        if let Some(id) = session
            && self.session_info(id).is_none()
        {
            return Some(self.session_over(id));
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
            let mut refusals = claims.iter().filter_map(|claim| self.refusal_of_lock(claim, terms));
            let fits = claims.iter().all(|claim| self.fits_now(claim, terms));
            if !takes_one && let Some(rejection) = refusals.next() {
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
                && let Some(circle) = self.circle(claims, Some(self.rank(claims, terms)))
            {
                return Some(Rejection::Deadlock(circle));
            }
        }
        let per_session = limits.leases_per_session_max;
        if session.is_some_and(|id| self.leases_of(id).len() + size > per_session) {
            return Some(Rejection::SessionLeasesFull { limit: per_session as u64 });
        }
        let full = self.claims.len() + self.closed_count() + size > limits.leases_max;
        full.then_some(Rejection::LeasesFull { limit: limits.leases_max as u64 })
    }

    fn begin(
        &mut self,
        claims: &[Acquire],
        terms: &Terms,
        command: &Command,
        at_once: bool,
    ) -> Outcome {
        let ids: Vec<LeaseId> = claims.iter().map(|claim| claim.lease_id).collect();
        let group = if ids.len() > 1 { ids } else { Vec::new() };
        let (mut grants, mut places) = (Vec::new(), Vec::new());
        let rank = self.rank(claims, terms);
        for claim in claims {
            let replaced =
                terms.build.map(|it| self.replace_others(&claim.name, (it, Some(terms))));
            let replaced = replaced.unwrap_or_default();
            self.name_limit(claim);
            self.push(claim, command, group.clone());
            let pushed = self.claim_mut(claim.lease_id).expect("just pushed");
            pushed.terms = terms.clone();
            pushed.turn.0 = rank;
            let left = replaced.into_iter().filter(|turn| turn.0 >= rank.min(2));
            pushed.turn = left.chain([pushed.turn]).min().expect("one");
            if at_once {
                self.give(claim.lease_id, false);
                grants.push(self.grant(claim.lease_id).expect("granted"));
            } else {
                let queued = self.tell_queued(claim);
                let position = self.position(claim.lease_id);
                places.push(oarlock_core::outcome::Queued { position, ..queued });
            }
        }
        if !at_once || terms.build.is_some() {
            for claim in claims {
                self.settle(&claim.name);
            }
        }
        match (at_once, claims.len()) {
            (true, 1) => Outcome::Granted(Box::new(grants.remove(0))),
            (true, _) => Outcome::GrantedMany(grants),
            (false, 1) => Outcome::Queued(places.remove(0)),
            (false, _) => Outcome::QueuedMany(places),
        }
    }

    /// 0 if it passes all freezes, 1 if it passes one that covers all its locks, else by its priority.
    fn rank(&self, claims: &[Acquire], terms: &Terms) -> u8 {
        let is_under = |id: LeaseId| {
            claims.iter().all(|claim| {
                self.freezes_of(&claim.name).iter().any(|freeze| freeze.asked.lease_id == id)
            })
        };
        match terms.passes.as_deref() {
            Some(Passes::All(_)) => 0,
            Some(Passes::Under(id)) if self.level < 6 && is_under(*id) => 1,
            _ => 11 - terms.priority.number(),
        }
    }

    /// Ends waiters that step back for a build, and gives their turns.
    fn replace_others(
        &mut self,
        name: &LockName,
        (build, terms): (u64, Option<&Terms>),
    ) -> Vec<(u8, u64)> {
        let others = self.queue_of(name).filter(|claim| {
            let other = claim.terms.build;
            other.is_some_and(|it| it < build || (self.level < 6 && it > build))
                && self.gives_way(name, &claim.terms, terms)
        });
        let mut others: Vec<(Option<u64>, (u8, u64), LeaseId)> =
            others.map(|claim| (claim.terms.build, claim.turn, claim.asked.lease_id)).collect();
        others.sort_unstable();
        let reason = Reason::new(&format!("build {build} took its place")).expect("a reason");
        for (_, _, id) in &others {
            self.end(*id, EndReason::Superseded, Some(&reason));
        }
        others.into_iter().map(|(_, turn, _)| turn).collect()
    }

    /// Gives a request for any of several locks the one that this claim waits for. Returns the locks whose queues it
    /// leaves.
    pub(super) fn give_any(&mut self, chosen: LeaseId, detached: bool) -> Vec<LockName> {
        let group = self.find(chosen).expect("a waiter").group.clone();
        let Some(first) = group.first().copied() else {
            self.give_as(chosen, true, detached);
            return Vec::new();
        };
        if chosen != first {
            let place =
                |claim: &Claim| (claim.asked.name.clone(), claim.asked.lock_delay, claim.turn);
            let (one, other) =
                (place(self.find(first).expect("it")), place(self.find(chosen).expect("it")));
            for (id, (name, lock_delay, turn)) in [(first, other), (chosen, one)] {
                let claim = self.claim_mut(id).expect("a waiter");
                (claim.asked.name, claim.asked.lock_delay, claim.turn) = (name, lock_delay, turn);
            }
        }
        let others = group.iter().filter(|id| **id != first);
        let left = others.filter_map(|id| self.end(*id, EndReason::Released, None));
        let left = left.map(|ended| ended.name).collect();
        self.claim_mut(first).expect("a waiter").group.clear();
        self.give_as(first, true, detached);
        left
    }
}
