//! Taking locks: acquire, its repeats, attach, and the grants that follow.
//!
//! [`crate::decide`] rules on a request, and this file carries the decision out.

use alloc::boxed::Box;

use crate::command::{Claim, LeaseTerm};
use crate::decide::Decision;
use crate::event::EventKind;
use crate::holder_table::Link;
use crate::ids::{LeaseId, LockName, RequestId, Revision, Subject, Token};
use crate::lease::{Held, Lease, LeaseState, More, Waiting, earlier, own_deadline};
use crate::level::{LEVEL_OF_BUILD_TURNS, LEVEL_OF_NAMED_HOLDERS, LEVEL_OF_TERMS, LEVEL_OF_TURNS};
use crate::limits::count;
use crate::lock_request::{Claims, LockRequest};
use crate::locks::Named;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Ended, Grant, Outcome, Queued, Rejection, Ruling};
use crate::queue::{Rank, TICKET_OF_OVERRIDES, may_inherit};
use crate::requests::{Answer, RememberedEnd};
use crate::slab::Place;
use crate::table::Seat;
use crate::terms::{Passes, Priority, Terms};

/// What the event of a grant says besides the grant.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HowGranted {
    /// The client is there to receive the answer.
    pub(crate) attached: bool,
    /// The client waited in the queue.
    pub(crate) queued: bool,
    /// The request was for several locks.
    pub(crate) in_group: bool,
}

impl Machine {
    /// Takes the locks of a request, or joins their queues.
    pub(crate) fn acquire(&mut self, request: &LockRequest<'_>, step: &mut ApplyStep) -> Ruling {
        let (first, others) = match request.claims() {
            [first, others @ ..] if request.is_valid() => (first, others),
            _ => return Err(Rejection::ClaimsInvalid),
        };
        if let Some(outcome) =
            self.repeat(request.request_id, first.lease_id, request.fingerprint, step)?
        {
            return Ok(outcome);
        }
        if others.iter().any(|claim| self.is_known(Subject::Lease(claim.lease_id))) {
            return Err(Rejection::RequestIdReused);
        }
        // The name lookup dominates the cost, so a single lock is inserted first and removed again
        // if the request is rejected.
        let named = others.is_empty().then(|| self.table.locks.enter(&first.name));
        if let Some(named) = &named
            && named.is_new
            && self.takes_unused_lock(request)
        {
            return Ok(self
                .grant_unused(request, first, named, step)
                .map_or(Outcome::Done, Outcome::Granted));
        }
        match self.decide(request, named.as_ref().map(|named| named.lock)) {
            Ok(Decision::Grant) => Ok(self.grant_at_once(request, named, step)),
            Ok(Decision::GrantOnly(claims)) => {
                let narrowed = LockRequest {
                    claims: Claims::List(&claims),
                    link: request.link.clone(),
                    ..*request
                };
                Ok(self.grant_at_once(&narrowed, named, step))
            }
            Ok(Decision::Queue) => Ok(self.enqueue(request, named, step)),
            Ok(Decision::TakeOver { is_open }) => self.take_over(request, named, is_open, step),
            Ok(Decision::Share(held)) => {
                let named = named.unwrap_or_else(|| self.table.locks.enter(&first.name));
                self.share_grant(request, first, &named, held, step)
            }
            Err(rejection) => {
                if named.is_some_and(|named| named.is_new) {
                    self.table.locks.remove(&first.name);
                }
                Err(rejection)
            }
        }
    }

    /// Grants a lock that had no state to a plain request. This most frequent case has no builds, limits, holders or freezes
    /// to attend to, and costs a tenth less than by [`Self::grant_at_once`].
    fn grant_unused(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        named: &Named,
        step: &mut ApplyStep,
    ) -> Option<Box<Grant>> {
        let token = self.next_token()?;
        let held = self.fresh_hold(token, request.term, None, step);
        let lease = self.new_lease(request, claim, named, None, LeaseState::Held(held));
        let grant = self.grant_of_lease(claim.lease_id, &lease)?;
        self.enter_lease(claim.lease_id, named, lease);
        let granted = EventKind::Granted {
            grant: grant.clone(),
            attached: true,
            queued: false,
            in_group: false,
        };
        let revision = self.emit(granted, step);
        self.touch(named.lock, &named.name, revision);
        Some(grant)
    }

    /// Grants all claims of a request. `known` is its only lock, if the caller has looked it up.
    pub(crate) fn grant_at_once(
        &mut self,
        request: &LockRequest<'_>,
        mut known: Option<Named>,
        step: &mut ApplyStep,
    ) -> Outcome {
        let grant = |claim: &Claim| {
            let named = known.take().unwrap_or_else(|| self.table.locks.enter(&claim.name));
            if self.joined_by(request, claim).is_some() {
                return self.join_at_once(request, claim, &named, step);
            }
            self.replace_builds(&claim.name, request.terms, step);
            self.set_limit(named.lock, claim);
            let token = self.next_token()?;
            let held = self.fresh_hold(token, request.term, request.terms, step);
            let more = More::of(request, claim);
            self.enter_at(request, claim, &named, more, LeaseState::Held(held));
            let grant = self.announce_at_once(claim.lease_id, request.alone().is_none(), step);
            // The older builds that it ended may have stood before other waiters.
            if request.terms.is_some_and(|terms| terms.build.is_some()) {
                self.settle_at(named.lock, &claim.name, step);
            }
            grant
        };
        request.granted(request.claims().iter().filter_map(grant))
    }

    /// Puts all claims of a request into their queues. `known` is its only lock, if the caller has looked it up.
    pub(crate) fn enqueue(
        &mut self,
        request: &LockRequest<'_>,
        mut known: Option<Named>,
        step: &mut ApplyStep,
    ) -> Outcome {
        let rank = (step.level >= LEVEL_OF_TERMS).then(|| self.rank(request));
        let mut has_new_limit = false;
        let mut join = |claim: &Claim| {
            let named = known.take().unwrap_or_else(|| self.table.locks.enter(&claim.name));
            has_new_limit |=
                self.anchor_for(request, claim).is_none() && self.set_limit(named.lock, claim);
            self.join_queue(request, claim, &named, rank, step)
        };
        let outcome = match request.alone() {
            Some(claim) => Outcome::Queued(join(claim)),
            None => Outcome::QueuedMany(request.claims().iter().map(join).collect()),
        };
        // With a greater priority, or an override, the request may be the first that fits. A greater limit makes room.
        if request.terms.is_some() || has_new_limit {
            for claim in request.claims() {
                self.settle(&claim.name, step);
            }
        }
        outcome
    }

    /// Puts a claim behind all others of its rank, or in the best place of the builds that it replaces.
    fn join_queue(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        named: &Named,
        rank: Option<Rank>,
        step: &mut ApplyStep,
    ) -> Queued {
        let replaced = self.replace_builds(&claim.name, request.terms, step);
        let queue = &self.lock_of(claim, Some(named.lock)).queue;
        let front = request.take_over.and_then(|_| queue.front_ticket());
        let first = if step.level >= LEVEL_OF_NAMED_HOLDERS { TICKET_OF_OVERRIDES } else { 0 };
        let last = front.unwrap_or_else(|| queue.next_ticket(rank).max(first));
        let inherited = replaced.into_iter().filter(|ticket| may_inherit(last, *ticket));
        let ticket = inherited.fold(last, u64::min);
        let wait_until = request.wait_until(self.clock);
        let state = LeaseState::Waiting(Waiting { ticket, wait_until, grace_until: None });
        self.enter_at(request, claim, named, More::of(request, claim), state);
        let lock = self.lock_of(claim, Some(named.lock));
        let queue_length = count(lock.queue.len());
        let position =
            if request.terms.is_some() { self.position(lock, ticket) } else { queue_length };
        let name = claim.name.clone();
        let metadata = request.metadata.clone();
        let kind = EventKind::Queued { name, owner: request.owner.clone(), metadata, queue_length };
        let revision = self.emit(kind, step);
        self.touch(named.lock, &claim.name, revision);
        Queued { lease_id: claim.lease_id, position }
    }

    /// Where a request stands in its queues. It has one rank in all of them, so that two requests for several locks never
    /// wait for each other.
    pub(crate) fn rank(&self, request: &LockRequest<'_>) -> Rank {
        if request.take_over.is_some() {
            return Rank::Overrides;
        }
        let Some(terms) = request.terms else { return Rank::Of(Priority::default()) };
        let is_covered = |claim: &Claim, by: LeaseId| self.table.is_covered_by(by, &claim.name);
        match terms.passes.as_deref() {
            Some(Passes::All(_)) => Rank::Overrides,
            // From level 6 on it passes those that the freeze keeps out, and has no better place once the freeze has ended.
            Some(Passes::Under(by))
                if self.level < LEVEL_OF_TURNS
                    && request.claims().iter().all(|claim| is_covered(claim, *by)) =>
            {
                Rank::UnderFreeze
            }
            Some(Passes::Under(_)) | None => Rank::Of(terms.priority),
        }
    }

    /// Answers a request whose request id or lease id is known, from the present state of what the
    /// first request made. Returns `None` for a new request.
    pub(crate) fn repeat(
        &mut self,
        request_id: Option<RequestId>,
        lease_id: LeaseId,
        fingerprint: u64,
        step: &mut ApplyStep,
    ) -> Result<Option<Outcome>, Rejection> {
        match self.made_before(request_id, Subject::Lease(lease_id), fingerprint)? {
            // A repeat under another lease id does not attach the waiter. The leader then proposes an
            // attach with the first request's lease id, so that attach and detach name the same lease
            // in the log.
            Some(Subject::Lease(first)) => self.resume(first, first == lease_id, step).map(Some),
            Some(Subject::Session(_)) | None => Ok(None),
        }
    }

    /// The lease or session that the first request with this request id, or for the same `new` one, made. `None` for a
    /// new request. Rejects an id that another request has used.
    pub(crate) fn made_before(
        &self,
        request_id: Option<RequestId>,
        new: Subject,
        fingerprint: u64,
    ) -> Result<Option<Subject>, Rejection> {
        let made = self.memory.by_request(request_id).unwrap_or(new);
        let origin = match (made, new) {
            (Subject::Lease(lease_id), Subject::Lease(_)) => {
                self.table.leases.get(&lease_id).map(|it| (it.request_id(), it.fingerprint))
            }
            (Subject::Session(session_id), Subject::Session(_)) => {
                self.sessions.get(session_id).map(|it| (it.request_id, it.fingerprint))
            }
            _ => return Err(Rejection::RequestIdReused),
        };
        let ended = || self.memory.answer(made).map(|it| (it.request_id, it.fingerprint));
        let Some((first_id, first)) = origin.or_else(ended) else { return Ok(None) };
        let is_same = first == fingerprint && (request_id.is_none() || request_id == first_id);
        if is_same { Ok(Some(made)) } else { Err(Rejection::RequestIdReused) }
    }

    /// Whether a lease or session with this id is alive or remembered.
    pub(crate) fn is_known(&self, subject: Subject) -> bool {
        self.exists(&subject.into()) || self.memory.answer(subject).is_some()
    }

    /// Rejects a request id if the memory of answers has no room for it.
    pub(crate) fn may_remember(&self, request_id: Option<RequestId>) -> Result<(), Rejection> {
        if request_id.is_some() && self.memory.is_full(&self.limits) {
            return Err(Rejection::AnswersFull { limit: count(self.limits.answers_max) });
        }
        Ok(())
    }

    /// Records the id of a request that creates no lease, as if its first lease had ended at once.
    pub(crate) fn remember_without_lease(
        &mut self,
        request: &LockRequest<'_>,
        first: &Claim,
        how: EndReason,
    ) {
        let Claim { lease_id, name, .. } = first.clone();
        let ended = Ended { lease_id, name, token: None, how, ended_at: self.clock };
        let LockRequest { request_id, fingerprint, .. } = *request;
        self.memory.begin(request_id, Subject::Lease(lease_id));
        let answer = Answer { request_id, fingerprint, end: RememberedEnd::Lease(ended) };
        self.memory.remember(answer, &self.limits, &mut self.changes);
    }

    /// Begins a grant that another command than an acquire has decided, and returns it.
    pub(crate) fn begin_grant(
        &mut self,
        request: &LockRequest<'_>,
        more: Option<More>,
        held: Held,
        in_group: bool,
        step: &mut ApplyStep,
    ) -> Option<Box<Grant>> {
        let claim = request.alone()?;
        let named = self.table.locks.enter(&claim.name);
        self.enter_at(request, claim, &named, more, LeaseState::Held(held));
        self.announce_at_once(claim.lease_id, in_group, step)
    }

    /// Emits the event of a grant whose client is there to receive the answer, and returns the grant.
    fn announce_at_once(
        &mut self,
        lease_id: LeaseId,
        in_group: bool,
        step: &mut ApplyStep,
    ) -> Option<Box<Grant>> {
        let grant = self.grant(lease_id)?;
        let how = HowGranted { attached: true, queued: false, in_group };
        self.announce_grant(grant.clone(), how, step);
        Some(grant)
    }

    /// A hold that begins at the present lease time.
    pub(crate) fn fresh_hold(
        &self,
        token: Token,
        term: LeaseTerm,
        terms: Option<&Terms>,
        step: &ApplyStep,
    ) -> Held {
        let latest_end = terms.and_then(|terms| terms.latest_end(self.clock));
        Held {
            token,
            granted_at: self.clock,
            since_wall_ms: step.wall_ms,
            renewed_at: self.clock,
            expires_at: earlier(own_deadline(term, self.clock), latest_end),
            claim_until: None,
        }
    }

    /// Inserts the lease of a claim into all indexes. The caller sets the lock's revision.
    pub(crate) fn enter_at(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        named: &Named,
        more: Option<More>,
        state: LeaseState,
    ) {
        let lease = self.new_lease(request, claim, named, more, state);
        self.open_holder(request);
        self.enter_lease(claim.lease_id, named, lease);
    }

    /// The lease of a claim.
    pub(crate) fn new_lease(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        named: &Named,
        more: Option<More>,
        state: LeaseState,
    ) -> Lease {
        // Only the first lease of a request carries its id.
        let is_first = request.claims().first().is_some_and(|it| it.lease_id == claim.lease_id);
        let request_id = if is_first { request.request_id } else { None };
        let link = request.link.as_ref().and_then(|link| {
            Some(Link { holder: link.holder.clone(), role: self.role_for(request, &claim.name)? })
        });
        Lease {
            name: named.name.clone(),
            owner: request.owner.clone(),
            metadata: request.metadata.clone(),
            mode: claim.mode,
            term: request.term,
            grace: request.grace,
            request_id: request_id.map(Box::new),
            fingerprint: request.fingerprint,
            acquired_at: self.clock,
            lock_delay: claim.lock_delay,
            more: More::linked(link, more),
            state,
        }
    }

    /// Inserts a new lease into all indexes. Its named holder is open.
    pub(crate) fn enter_lease(&mut self, lease_id: LeaseId, named: &Named, lease: Lease) {
        if named.is_new {
            self.changes.locks.created(named.lock, &named.name);
        }
        self.memory.begin(lease.request_id(), Subject::Lease(lease_id));
        if let Some(session_id) = lease.session_id() {
            self.sessions.join(session_id, lease_id);
        }
        let is_named = lease.holder().is_some();
        let entered = self.table.insert(lease_id, Seat { lock: named.lock, lease });
        debug_assert!(entered, "a decision gave a place that is taken");
        if let Some(place) = self.table.leases.find(lease_id) {
            self.deadlines.follow(&self.table.leases, place);
            self.changes.leases.created(place, &lease_id);
        }
        if is_named {
            self.note_use(lease_id);
        }
    }

    pub(crate) fn announce_grant(
        &mut self,
        grant: Box<Grant>,
        how: HowGranted,
        step: &mut ApplyStep,
    ) {
        let lease_id = grant.lease_id;
        let name = grant.name.clone();
        let lease = self.table.leases.get(&lease_id);
        let has_build =
            lease.and_then(|lease| lease.terms()).is_some_and(|terms| terms.build.is_some());
        let lock = lease.map(|lease| lease.lock);
        let HowGranted { attached, queued, in_group } = how;
        let revision = self.emit(EventKind::Granted { grant, attached, queued, in_group }, step);
        if let Some(lock) = lock {
            self.touch(lock, &name, revision);
        }
        if has_build && (attached || step.level < LEVEL_OF_BUILD_TURNS) {
            self.note_build(lease_id, step);
        }
        if step.level >= LEVEL_OF_TURNS
            && let Some(covered) = name.frozen()
        {
            self.let_others_pass(covered, step);
        }
    }

    /// Sets the lock's revision to that of its newest event. If the change may leave the lock idle,
    /// the caller settles it next.
    pub(crate) fn touch_lock(&mut self, name: &LockName, revision: Revision) {
        if let Some(lock) = self.table.locks.find(name) {
            self.touch(lock, name, revision);
        }
    }

    /// Sets the revision of a lock whose place is known.
    pub(crate) fn touch(&mut self, lock: Place, name: &LockName, revision: Revision) {
        if let Some(touched) = self.table.locks.at_mut(lock) {
            touched.revision = revision;
            // An idle lock is removed next, so its row is not marked.
            if !touched.is_idle() {
                self.changes.locks.changed(lock, name);
            }
        }
    }

    /// Answers from the present state of one lease. The answer claims an unclaimed grant. A waiter
    /// is attached only if `attaches` is set. Its wait deadline stays that of the first request.
    pub(crate) fn resume_one(
        &mut self,
        lease_id: LeaseId,
        attaches: bool,
        step: &mut ApplyStep,
    ) -> Ruling {
        let Some(lease) = self.table.leases.get_mut(&lease_id) else {
            return Err(self.gone(lease_id));
        };
        let lock = lease.lock;
        Ok(match &mut lease.state {
            LeaseState::Waiting(waiting) => {
                let ticket = waiting.ticket;
                if attaches && waiting.grace_until.take().is_some() {
                    self.table.attached.insert(lease_id);
                    self.lease_changed(lease_id);
                }
                let lock = self.table.locks.at(lock);
                let position = lock.map_or(0, |lock| self.position(lock, ticket));
                Outcome::Queued(Queued { lease_id, position })
            }
            LeaseState::Held(held) => {
                let mut answering = lease_id;
                if held.claim_until.take().is_some() {
                    self.lease_changed(lease_id);
                    self.note_claimed_build(lease_id, step);
                    self.note_use(lease_id);
                    answering = self.survivor(lease_id);
                }
                self.grant(answering).map_or(Outcome::Done, Outcome::Granted)
            }
        })
    }

    /// The rejection for a lease that neither holds nor waits.
    pub(crate) fn gone(&self, lease_id: LeaseId) -> Rejection {
        match self.memory.lease_end(lease_id) {
            Some(ended) => Rejection::LeaseGone(ended.clone()),
            None => Rejection::LeaseUnknown,
        }
    }

    /// Updates the deadline index and marks the row after a change of the lease.
    pub(crate) fn lease_changed(&mut self, lease_id: LeaseId) {
        if let Some(place) = self.table.leases.find(lease_id) {
            self.lease_changed_at(place, lease_id);
        }
    }

    /// [`Self::lease_changed`] for a lease whose place is known.
    pub(crate) fn lease_changed_at(&mut self, place: Place, lease_id: LeaseId) {
        self.deadlines.follow(&self.table.leases, place);
        self.changes.leases.changed(place, &lease_id);
    }
}
