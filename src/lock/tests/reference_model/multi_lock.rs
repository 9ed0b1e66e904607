//! Reacquire, multi-lock requests and hand-over in the reference model.

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{Acquire, AcquireMany, Command, HandOver, LeaseLifetime, Mode};
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{EndReason, Grant, Outcome, QueuePosition, Rejection};
use oarlock_core::time::{MinHold, Wait};

use super::{HeldState, LeaseState, LockRequest, ObjectId, ReferenceModel, rejected};

/// Returns one lock of a multi-lock request as a single acquire. Only the first has the request id.
pub(super) fn single_acquire(many: &AcquireMany, index: usize) -> Acquire {
    let request = &many.claims[index];
    Acquire {
        lease_id: request.lease_id,
        name: request.name.clone(),
        owner: many.owner.clone(),
        mode: request.mode,
        term: many.term,
        wait: many.wait,
        grace: many.grace,
        request_id: many.request_id.filter(|_| index == 0),
        metadata: many.metadata.clone(),
        lock_delay: request.lock_delay,
    }
}

impl ReferenceModel {
    pub(super) fn held_by_session(&self, acquire: &Acquire) -> Option<LockRequest> {
        let LeaseLifetime::Session(session_id) = acquire.term else { return None };
        if matches!(acquire.mode, Mode::Permits(_)) {
            return None;
        }
        let holds = |request: &&LockRequest| {
            request.session_id() == Some(session_id)
                && request.params.name == acquire.name
                && request.params.mode == acquire.mode
                && request.holding().is_some()
        };
        self.requests.iter().filter(holds).min_by_key(|request| request.params.lease_id).cloned()
    }

    pub(super) fn reacquire(
        &mut self,
        acquire: &Acquire,
        command: &Command,
        first: &LockRequest,
    ) -> Outcome {
        let holding = first.holding().expect("a holder").clone();
        let clock = self.clock;
        self.push(acquire, command, Vec::new());
        let request = self.request_mut(acquire.lease_id).expect("just pushed");
        request.state =
            LeaseState::Held(HeldState { renewed_at: clock, claim_until: None, ..holding });
        request.terms = first.terms.clone();
        Outcome::Granted(Box::new(self.grant(acquire.lease_id).expect("held")))
    }

    /// Returns all lease ids of the multi-lock request that `id` belongs to, as long as its first
    /// lease exists.
    pub(super) fn group_of(&self, id: LeaseId) -> Option<Vec<LeaseId>> {
        let group = &self.find(id)?.group;
        self.find(*group.first()?).map(|_| group.clone())
    }

    pub(super) fn attach_group(&mut self, all: &[LeaseId], is_attached: bool) -> Outcome {
        let ended = all.iter().find(|id| self.find(**id).is_none());
        if let Some(id) = ended.filter(|_| self.level >= 6) {
            return self.lease_gone(*id);
        }
        let mut grants: Vec<Grant> = Vec::new();
        let mut positions: Vec<QueuePosition> = Vec::new();
        for id in all {
            match self.attach_single(*id, is_attached) {
                Outcome::Granted(grant) => grants.push(*grant),
                Outcome::Queued(queued) => positions.push(queued),
                gone => return gone,
            }
        }
        if positions.is_empty() {
            Outcome::GrantedMany(grants)
        } else {
            Outcome::QueuedMany(positions)
        }
    }

    pub(super) fn acquire_many(&mut self, many: &AcquireMany, command: &Command) -> Outcome {
        let count = many.claims.len();
        let twice = (0..count).any(|i| {
            (0..i).any(|j| {
                let (a, b) = (&many.claims[i], &many.claims[j]);
                a.name == b.name || a.lease_id == b.lease_id
            })
        });
        if count == 0 || count > 64 || twice {
            return rejected(Rejection::ClaimsInvalid);
        }
        match self.find_duplicate(many.request_id, command) {
            Some(ObjectId::Lease(id)) => return self.attach(id, id == many.claims[0].lease_id),
            Some(ObjectId::Session(_) | ObjectId::Other) => {
                return rejected(Rejection::RequestIdReused);
            }
            None => {}
        }
        let known = |id: LeaseId| self.find(id).is_some() || self.ended(id).is_some();
        if many.claims.iter().any(|request| known(request.lease_id)) {
            return rejected(Rejection::RequestIdReused);
        }
        let claims: Vec<Acquire> = (0..count).map(|index| single_acquire(many, index)).collect();
        if let Some(first) =
            self.held_by_session(&claims[0]).filter(|_| count == 1 && self.level >= 6)
        {
            let rejection_for = self.rejection_for(&claims[0]);
            return rejection_for
                .map_or_else(|| self.reacquire(&claims[0], command, &first), rejected);
        }
        if let Some(rejection) = self.check_multi_lock(many, &claims) {
            return rejected(rejection);
        }
        let none = AcquireOptions::default();
        let is_immediate = claims.iter().all(|request| self.fits_now(request, &none));
        let ids: Vec<LeaseId> = claims.iter().map(|request| request.lease_id).collect();
        let (mut grants, mut positions) = (Vec::new(), Vec::new());
        let mut has_new_limit = false;
        for request in &claims {
            has_new_limit |= self.adopt_permit_limit(request);
            self.push(request, command, ids.clone());
            if is_immediate {
                self.grant_lease(request.lease_id, false);
                grants.push(self.grant(request.lease_id).expect("granted"));
            } else {
                positions.push(self.emit_queued(request));
            }
        }
        if has_new_limit {
            for request in &claims {
                self.grant_waiters(&request.name);
            }
        }
        if is_immediate { Outcome::GrantedMany(grants) } else { Outcome::QueuedMany(positions) }
    }

    /// From level 7 on, a waiting request needs capacity in each of its queues.
    pub(super) fn full_queue(&self, claims: &[Acquire]) -> Option<Rejection> {
        let limit = self.limits.queue_length_max;
        let is_full = claims.iter().any(|request| self.queue_of(&request.name).count() >= limit);
        (is_full && self.level >= 7).then_some(Rejection::QueueFull { limit: limit as u64 })
    }

    fn check_multi_lock(&self, many: &AcquireMany, claims: &[Acquire]) -> Option<Rejection> {
        let limits = &self.limits;
        if many.request_id.is_some() && self.request_count() >= self.requests_max() {
            return Some(Rejection::AnswersFull { limit: self.requests_max() as u64 });
        }
        let session = match many.term {
            LeaseLifetime::Session(id) => Some(id),
            LeaseLifetime::Ttl(_) | LeaseLifetime::Forever => None,
        };
        if let Some(id) = session
            && self.session_info(id).is_none()
        {
            return Some(self.session_gone(id));
        }
        if self.token + claims.len() as u64 > limits.token_max {
            return Some(Rejection::TokensExhausted);
        }
        let none = AcquireOptions::default();
        let mut rejections = claims.iter().filter_map(|request| self.check_lock(request, &none));
        if let Some(rejection) = rejections.next() {
            return Some(rejection);
        }
        let waits = !claims.iter().all(|request| self.fits_now(request, &none));
        if waits && let Some(rejection) = self.full_queue(claims) {
            return Some(rejection);
        }
        if waits && let Some(cycle) = self.cycle(claims, None) {
            return Some(Rejection::Deadlock(cycle));
        }
        let per_session = limits.leases_per_session_max;
        if session.is_some_and(|id| self.leases_of(id).len() + claims.len() > per_session) {
            return Some(Rejection::SessionLeasesFull { limit: per_session as u64 });
        }
        let full = self.requests.len() + self.closed_count() + claims.len() > limits.leases_max;
        full.then_some(Rejection::LeasesFull { limit: limits.leases_max as u64 })
    }

    pub(super) fn hand_over(&mut self, hand_over: &HandOver, command: &Command) -> Outcome {
        match self.find_duplicate(hand_over.request_id, command) {
            Some(ObjectId::Lease(id)) => return self.attach(id, true),
            Some(ObjectId::Session(_) | ObjectId::Other) => {
                return rejected(Rejection::RequestIdReused);
            }
            None => {}
        }
        let old = hand_over.lease_id;
        let Some(request) = self.find(old).cloned() else { return self.lease_gone(old) };
        let Some(holding) = request.holding().cloned() else {
            return rejected(Rejection::LeaseWaiting);
        };
        let same = |c: &&LockRequest| c.holding().is_some_and(|h| h.token == holding.token);
        if self.requests.iter().filter(same).count() > 1 {
            return rejected(Rejection::GrantShared);
        }
        let limits = &self.limits;
        if hand_over.request_id.is_some() && self.request_count() >= self.requests_max() {
            return rejected(Rejection::AnswersFull { limit: self.requests_max() as u64 });
        }
        if let LeaseLifetime::Session(id) = hand_over.term {
            if self.session_info(id).is_none() {
                return rejected(self.session_gone(id));
            }
            let per_session = limits.leases_per_session_max;
            let others = self.leases_of(id).into_iter().filter(|lease| *lease != old).count();
            if others >= per_session {
                return rejected(Rejection::SessionLeasesFull { limit: per_session as u64 });
            }
            if let Some(cycle) = self.cycle_after_handover(old, id, &hand_over.owner) {
                return rejected(Rejection::Deadlock(cycle));
            }
        }
        if self.token >= self.limits.token_max {
            return rejected(Rejection::TokensExhausted);
        }
        self.end(old, EndReason::HandedOver, None);
        let acquire = Acquire {
            lease_id: hand_over.new_lease_id,
            owner: hand_over.owner.clone(),
            term: hand_over.term,
            wait: Wait::NONE,
            request_id: hand_over.request_id,
            metadata: hand_over.metadata.clone(),
            ..request.params
        };
        self.push(&acquire, command, Vec::new());
        let mut min_hold = request.terms.min_hold;
        if self.level >= 6 {
            let over_ms = self.clock.ms_since(holding.granted_at);
            let left_ms = min_hold.map(|it| it.ms().saturating_sub(over_ms));
            min_hold = left_ms.map(|ms| MinHold::new(ms).expect("a shorter one"));
        }
        let successor = self.request_mut(acquire.lease_id).expect("just pushed");
        successor.terms = AcquireOptions {
            passes: None::<Box<FreezeBypass>>,
            is_any: false,
            min_hold,
            ..request.terms
        };
        self.grant_lease(acquire.lease_id, false);
        Outcome::Granted(Box::new(self.grant(acquire.lease_id).expect("granted")))
    }
}
