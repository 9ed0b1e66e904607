//! Acquiring locks: deduplication, immediate grants, queueing and attach.
//!
//! [`super::admission`] decides what happens to a request, and this module executes the decision.

use alloc::boxed::Box;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::rules::admission::Decision;
use crate::rules::lock_request::LockRequest;
use crate::state::lease::{
    GrantState, Lease, LeaseExtras, LeaseState, WaitState, earlier, own_deadline,
};
use crate::state::lock_table::LockLookup;
use crate::state::named_holder_table::HolderLink;
use crate::state::queue::{Rank, TICKET_OF_OVERRIDES, may_inherit};
use crate::state::tables::LeaseEntry;
use crate::state::tombstone::{RequestEffect, Tombstone, TombstoneKind};
use crate::types::acquire_options::{AcquireOptions, FreezeBypass, Priority};
use crate::types::command::{Acquire, Claim, Claims, LeaseLifetime};
use crate::types::event::EventKind;
use crate::types::feature_level::{
    LEVEL_OF_BUILD_ORDER, LEVEL_OF_NAMED_HOLDERS, LEVEL_OF_OPTIONS, LEVEL_OF_SKIPPED_WAITERS,
};
use crate::types::ids::{LeaseId, LockName, RequestId, Revision, Subject, Token};
use crate::types::limits::count;
use crate::types::outcome::{
    CommandResult, EndReason, Grant, LeaseEnd, Outcome, QueuePosition, Rejection,
};

/// The circumstances of a grant, such as whether the client had to wait, which the state machine
/// records in the [`EventKind::Granted`] event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GrantFlags {
    /// The client is connected and can receive the response.
    pub(crate) attached: bool,
    /// The client waited in the queue.
    pub(crate) queued: bool,
    /// The request was for multiple locks.
    pub(crate) in_group: bool,
}

impl Machine {
    /// Runs an acquire command. The rules for ticks and for named holders add their own steps
    /// around [`Self::acquire`].
    pub(crate) fn run_acquire(
        &mut self,
        acquire: &Acquire,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let request = LockRequest::new(acquire);
        if let Some(start) = acquire.job_start() {
            self.acquire_once(&request, start, ctx)
        } else if acquire.holder().is_some() {
            self.acquire_as_holder(&request, ctx)
        } else {
            self.acquire(&request, ctx)
        }
    }

    /// Grants the locks of a request or queues it. A duplicate returns the current state of the
    /// original request.
    pub(crate) fn acquire(
        &mut self,
        request: &LockRequest<'_>,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let (first, others) = match request.claims() {
            [first, others @ ..] if request.is_valid() => (first, others),
            _ => return Err(Rejection::ClaimsInvalid),
        };
        if let Some(outcome) =
            self.resolve_duplicate(request.request_id, first.lease_id, request.fingerprint, ctx)?
        {
            return Ok(outcome);
        }
        if others.iter().any(|claim| self.is_known(Subject::Lease(claim.lease_id))) {
            return Err(Rejection::RequestIdReused);
        }
        // The name lookup dominates the cost of an acquire. To do it only once, insert a single
        // lock up front and remove it again if the request is rejected.
        let lookup = others.is_empty().then(|| self.table.locks.find_or_insert(&first.name));
        match self.decide(request, lookup.as_ref().map(|lookup| lookup.lock)) {
            Ok(Decision::Grant) => Ok(self.grant_immediately(request, lookup, ctx)),
            Ok(Decision::GrantOnly(claims)) => {
                let narrowed = Acquire { claims: Claims::List(claims), ..Acquire::clone(request) };
                Ok(self.grant_immediately(&request.modified(&narrowed), lookup, ctx))
            }
            Ok(Decision::Queue) => Ok(self.enqueue(request, lookup, ctx)),
            Ok(Decision::TakeOver { is_open }) => self.take_over(request, lookup, is_open, ctx),
            Ok(Decision::Share(held)) => {
                let lookup = lookup.unwrap_or_else(|| self.table.locks.find_or_insert(&first.name));
                self.share_grant(request, first, &lookup, held, ctx)
            }
            Err(rejection) => {
                if lookup.is_some_and(|lookup| lookup.is_new) {
                    self.table.locks.remove(&first.name);
                }
                // A request with a wait relies on its rejection being final for delayed copies.
                if request.may_wait()
                    && self.check_no_recent_tick(request).err().as_ref() == Some(&rejection)
                {
                    self.record_without_lease(request, first, EndReason::WaitTimeout);
                }
                Err(rejection)
            }
        }
    }

    /// Grants all locks of a request. `known` is its only lock, if the caller has already looked it
    /// up.
    pub(crate) fn grant_immediately(
        &mut self,
        request: &LockRequest<'_>,
        mut known: Option<LockLookup>,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        let grant = |claim: &Claim| {
            let lookup =
                known.take().unwrap_or_else(|| self.table.locks.find_or_insert(&claim.name));
            if self.joined_by(request, claim).is_some() {
                return self.join_immediately(request, claim, &lookup, ctx);
            }
            self.replace_builds(&claim.name, request.options(), ctx);
            self.set_limit(lookup.lock, claim);
            let token = self.next_token()?;
            let held = self.new_grant_state(token, request.lifetime, request.options(), ctx);
            let extras = LeaseExtras::of(request, claim);
            self.insert_claim(request, claim, &lookup, extras, LeaseState::Held(held));
            let grant = self.emit_immediate_grant(claim.lease_id, request.single().is_none(), ctx);
            // The superseded builds may have been blocking other waiters.
            if request.options().is_some_and(|options| options.build.is_some()) {
                self.grant_waiters_at(lookup.lock, &claim.name, ctx);
            }
            grant
        };
        request.granted(request.claims().iter().filter_map(grant))
    }

    /// Adds a request to the queues of all its locks. `known` is its only lock, if the caller has
    /// already looked it up.
    pub(crate) fn enqueue(
        &mut self,
        request: &LockRequest<'_>,
        mut known: Option<LockLookup>,
        ctx: &mut ApplyContext,
    ) -> Outcome {
        let rank = (ctx.level >= LEVEL_OF_OPTIONS).then(|| self.rank(request));
        let mut has_new_limit = false;
        let mut join = |claim: &Claim| {
            let lookup =
                known.take().unwrap_or_else(|| self.table.locks.find_or_insert(&claim.name));
            has_new_limit |=
                self.anchor_for(request, claim).is_none() && self.set_limit(lookup.lock, claim);
            self.join_queue(request, claim, &lookup, rank, ctx)
        };
        let outcome = match request.single() {
            Some(claim) => Outcome::Queued(join(claim)),
            None => Outcome::QueuedMany(request.claims().iter().map(join).collect()),
        };
        // A higher priority or an override can put the request at the front, and a raised permit
        // limit adds capacity. Either can make a waiter grantable.
        if request.options().is_some() || has_new_limit {
            for claim in request.claims() {
                self.grant_waiters(&claim.name, ctx);
            }
        }
        outcome
    }

    /// Queues one claim behind all waiters of its rank. If it supersedes older builds, it inherits
    /// the best of their positions instead.
    fn join_queue(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        rank: Option<Rank>,
        ctx: &mut ApplyContext,
    ) -> QueuePosition {
        let replaced = self.replace_builds(&claim.name, request.options(), ctx);
        let queue = &self.lock_of(claim, Some(lookup.lock)).queue;
        let front = request.take_over().and_then(|_| queue.front_ticket());
        let first = if ctx.level >= LEVEL_OF_NAMED_HOLDERS { TICKET_OF_OVERRIDES } else { 0 };
        let last = front.unwrap_or_else(|| queue.next_ticket(rank).max(first));
        let inherited = replaced.into_iter().filter(|ticket| may_inherit(last, *ticket));
        let ticket = inherited.fold(last, u64::min);
        let wait_until = request.wait_until(self.clock);
        let state = LeaseState::Waiting(WaitState { ticket, wait_until, grace_until: None });
        self.insert_claim(request, claim, lookup, LeaseExtras::of(request, claim), state);
        let lock = self.lock_of(claim, Some(lookup.lock));
        let queue_length = count(lock.queue.len());
        let position =
            if request.options().is_some() { self.position(lock, ticket) } else { queue_length };
        let name = claim.name.clone();
        let metadata = request.metadata.clone();
        let kind = EventKind::Queued { name, owner: request.owner.clone(), metadata, queue_length };
        let revision = self.emit(kind, ctx);
        self.touch(lookup.lock, &claim.name, revision);
        QueuePosition { lease_id: claim.lease_id, position }
    }

    /// Returns the queue rank of a request. The rank is the same in all its queues, so that two
    /// multi-lock requests can never be ordered differently and wait for each other.
    pub(crate) fn rank(&self, request: &Acquire) -> Rank {
        if request.take_over().is_some() {
            return Rank::Overrides;
        }
        let Some(options) = request.options() else { return Rank::Of(Priority::default()) };
        let is_covered = |claim: &Claim, by: LeaseId| self.table.is_covered_by(by, &claim.name);
        match options.bypass.as_deref() {
            Some(FreezeBypass::All(_)) => Rank::Overrides,
            // From level 6 on, such a request skips the blocked waiters instead, and has no
            // advantage after the freeze ends.
            Some(FreezeBypass::Under(by))
                if self.level < LEVEL_OF_SKIPPED_WAITERS
                    && request.claims().iter().all(|claim| is_covered(claim, *by)) =>
            {
                Rank::UnderFreeze
            }
            Some(FreezeBypass::Under(_)) | None => Rank::Of(options.priority),
        }
    }

    /// Deduplicates a request by request id or lease id. For a duplicate, returns the current state
    /// of the original lease. Returns `None` for a new request.
    pub(crate) fn resolve_duplicate(
        &mut self,
        request_id: Option<RequestId>,
        lease_id: LeaseId,
        fingerprint: u64,
        ctx: &mut ApplyContext,
    ) -> Result<Option<Outcome>, Rejection> {
        match self.find_original(request_id, Subject::Lease(lease_id), fingerprint)? {
            // A duplicate with a different lease id does not attach the waiter. The leader proposes
            // a separate attach with the original lease id, so that attach and detach refer to the
            // same lease in the log.
            Some(RequestEffect::Created(Subject::Lease(first))) => {
                self.resume(first, first == lease_id, ctx).map(Some)
            }
            // The fingerprints of two different kinds of request have collided.
            Some(_) => Err(Rejection::RequestIdReused),
            None => Ok(None),
        }
    }

    /// Returns the effect of an earlier request with the same request id, or with the same id as
    /// `new`. Returns `None` for a new request, and `RequestIdReused` if the id belongs to a request
    /// with different content.
    pub(crate) fn find_original(
        &self,
        request_id: Option<RequestId>,
        new: Subject,
        fingerprint: u64,
    ) -> Result<Option<RequestEffect>, Rejection> {
        let made = match self.by_request(request_id) {
            Some(made) => made,
            None if self.dedup.is_reserved(new) => return Err(Rejection::RequestIdReused),
            None => RequestEffect::Created(new),
        };
        let origin = match (made, new) {
            (RequestEffect::Created(Subject::Lease(lease_id)), Subject::Lease(_)) => {
                self.table.leases.get(&lease_id).map(|it| (it.request_id(), it.fingerprint))
            }
            (RequestEffect::Created(Subject::Session(session_id)), Subject::Session(_)) => {
                self.sessions.get(session_id).map(|it| (it.request_id, it.fingerprint))
            }
            (RequestEffect::HolderResult(_), Subject::Lease(_)) => None,
            _ => return Err(Rejection::RequestIdReused),
        };
        let ended = || self.dedup.tombstone_of(made).map(|it| (it.request_id(), it.fingerprint()));
        let Some((first_id, first)) = origin.or_else(ended) else { return Ok(None) };
        let is_same = first == fingerprint && (request_id.is_none() || request_id == first_id);
        if is_same { Ok(Some(made)) } else { Err(Rejection::RequestIdReused) }
    }

    /// Whether a lease or session with this id exists or has a tombstone, or the id is reserved.
    pub(crate) fn is_known(&self, subject: Subject) -> bool {
        self.exists(&subject.into())
            || self.dedup.tombstone(subject).is_some()
            || self.dedup.is_reserved(subject)
    }

    /// Rejects a request that has a request id if the deduplication table is full.
    pub(crate) fn check_dedup_capacity(
        &self,
        request_id: Option<RequestId>,
    ) -> Result<(), Rejection> {
        if request_id.is_some() && self.is_dedup_full() {
            return Err(Rejection::AnswersFull { limit: count(self.request_ids_max()) });
        }
        Ok(())
    }

    /// Records the id of a request that creates no lease, by storing a tombstone for its first
    /// lease id.
    pub(crate) fn record_without_lease(
        &mut self,
        request: &LockRequest<'_>,
        first: &Claim,
        end_reason: EndReason,
    ) {
        let Claim { lease_id, name, .. } = first.clone();
        let ended = LeaseEnd { lease_id, name, token: None, end_reason, ended_at: self.clock };
        let (request_id, fingerprint) = (request.request_id, request.fingerprint);
        let tombstone = Tombstone { request_id, fingerprint, end: TombstoneKind::Lease(ended) };
        self.dedup.insert_tombstone(tombstone, &self.limits, &mut self.dirty);
    }

    /// Inserts a held lease on behalf of a command other than an acquire, and returns its grant.
    /// The lease's named holder, if any, must already exist.
    pub(crate) fn start_grant(
        &mut self,
        lease_id: LeaseId,
        mut lease: Lease,
        in_group: bool,
        ctx: &mut ApplyContext,
    ) -> Option<Box<Grant>> {
        // All leases of a lock share one allocation for its name.
        let lookup = self.table.locks.find_or_insert(&lease.name);
        lease.name = lookup.name.clone();

        self.insert_lease(lease_id, &lookup, lease);
        self.emit_immediate_grant(lease_id, in_group, ctx)
    }

    /// Emits the event for a grant to a connected client that did not queue, and returns the grant.
    fn emit_immediate_grant(
        &mut self,
        lease_id: LeaseId,
        in_group: bool,
        ctx: &mut ApplyContext,
    ) -> Option<Box<Grant>> {
        let grant = self.grant(lease_id)?;
        let flags = GrantFlags { attached: true, queued: false, in_group };
        self.emit_grant(grant.clone(), flags, ctx);
        Some(grant)
    }

    /// Returns the state of a grant that starts at the current lease time.
    pub(crate) fn new_grant_state(
        &self,
        token: Token,
        lifetime: LeaseLifetime,
        options: Option<&AcquireOptions>,
        ctx: &ApplyContext,
    ) -> GrantState {
        let latest_end = options.and_then(|options| options.latest_end(self.clock));
        GrantState {
            token,
            granted_at: self.clock,
            since_wall_ms: ctx.wall_ms,
            renewed_at: self.clock,
            expires_at: earlier(own_deadline(lifetime, self.clock), latest_end),
            claim_until: None,
        }
    }

    /// Creates the lease for a claim and inserts it into all indexes. The caller updates the lock's
    /// revision.
    pub(crate) fn insert_claim(
        &mut self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        extras: LeaseExtras,
        state: LeaseState,
    ) {
        let lease = self.new_lease(request, claim, lookup, extras, state);
        self.open_holder_of(request);
        self.insert_lease(claim.lease_id, lookup, lease);
    }

    /// Builds the lease for a claim.
    pub(crate) fn new_lease(
        &self,
        request: &LockRequest<'_>,
        claim: &Claim,
        lookup: &LockLookup,
        mut extras: LeaseExtras,
        state: LeaseState,
    ) -> Lease {
        // Only the first lease of a request carries its id.
        let is_first = request.claims().first().is_some_and(|it| it.lease_id == claim.lease_id);
        let request_id = if is_first { request.request_id } else { None };
        if let Some(holder) = request.holder()
            && let Some(role) = self.role_for(request, &claim.name)
        {
            extras.link = Some(Box::new(HolderLink { holder: holder.id.clone(), role }));
        }
        Lease {
            name: lookup.name.clone(),
            owner: request.owner.clone(),
            metadata: request.metadata.clone(),
            mode: claim.mode,
            lifetime: request.lifetime,
            grace: request.grace,
            request_id: request_id.map(Box::new),
            fingerprint: request.fingerprint,
            acquired_at: self.clock,
            lock_delay: claim.lock_delay,
            extras: extras.boxed(),
            state,
        }
    }

    /// Inserts a new lease into all indexes. Its named holder, if any, must already exist.
    pub(crate) fn insert_lease(&mut self, lease_id: LeaseId, lookup: &LockLookup, lease: Lease) {
        if lookup.is_new {
            self.dirty.locks.created(lookup.lock, &lookup.name);
        }
        if let Some(session_id) = lease.session_id() {
            self.sessions.join(session_id, lease_id);
        }
        let is_named = lease.holder().is_some();
        let inserted = self.table.insert(lease_id, LeaseEntry { lock: lookup.lock, lease });
        debug_assert!(
            inserted,
            "a new lease conflicts with a holder or an occupied queue position"
        );
        if let Some(slot_id) = self.table.leases.find(lease_id) {
            self.deadlines.follow(&self.table.leases, slot_id);
            self.dirty.leases.created(slot_id, &lease_id);
        }
        if is_named {
            self.record_holder_use(lease_id);
        }
    }

    pub(crate) fn emit_grant(
        &mut self,
        grant: Box<Grant>,
        flags: GrantFlags,
        ctx: &mut ApplyContext,
    ) {
        let lease_id = grant.lease_id;
        let name = grant.name.clone();
        let lease = self.table.leases.get(&lease_id);
        let has_build =
            lease.and_then(|lease| lease.options()).is_some_and(|options| options.build.is_some());
        let lock = lease.map(|lease| lease.lock);
        let GrantFlags { attached, queued, in_group } = flags;
        let revision = self.emit(
            EventKind::Granted {
                grant,
                is_attached: attached,
                was_queued: queued,
                is_in_group: in_group,
            },
            ctx,
        );
        if let Some(lock) = lock {
            self.touch(lock, &name, revision);
        }
        if has_build && (attached || ctx.level < LEVEL_OF_BUILD_ORDER) {
            self.record_build(lease_id, ctx);
        }
        if ctx.level >= LEVEL_OF_SKIPPED_WAITERS
            && let Some(covered) = name.frozen()
        {
            self.skip_blocked_requests(covered, ctx);
        }
    }

    /// Sets the lock's revision to that of its latest event. If the change may leave the lock idle,
    /// the caller must call `grant_waiters` next, which removes it.
    pub(crate) fn touch_lock(&mut self, name: &LockName, revision: Revision) {
        if let Some(lock) = self.table.locks.find(name) {
            self.touch(lock, name, revision);
        }
    }

    /// Like [`Self::touch_lock`], for a lock whose slot is known.
    pub(crate) fn touch(&mut self, lock: SlotId, name: &LockName, revision: Revision) {
        if let Some(touched) = self.table.locks.at_mut(lock) {
            touched.revision = revision;
            // An idle lock is about to be removed, so its row is not marked dirty.
            if !touched.is_idle() {
                self.dirty.locks.changed(lock, name);
            }
        }
    }

    /// Returns the current state of one lease, and claims its grant if that is unclaimed. A waiter
    /// is reattached only if `attaches` is set, and keeps the wait deadline of the original
    /// request.
    pub(crate) fn resume_one(
        &mut self,
        lease_id: LeaseId,
        attaches: bool,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let Some(lease) = self.table.leases.get_mut(&lease_id) else {
            return Err(self.lease_gone(lease_id));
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
                Outcome::Queued(QueuePosition { lease_id, position })
            }
            LeaseState::Held(held) => {
                let mut answering = lease_id;
                if held.claim_until.take().is_some() {
                    self.lease_changed(lease_id);
                    self.record_claimed_build(lease_id, ctx);
                    self.record_holder_use(lease_id);
                    answering = self.survivor(lease_id);
                }
                self.grant(answering).map_or(Outcome::Done, Outcome::Granted)
            }
        })
    }

    /// Returns the rejection for a lease that is neither held nor waiting.
    pub(crate) fn lease_gone(&self, lease_id: LeaseId) -> Rejection {
        match self.dedup.lease_end(lease_id) {
            Some(ended) => Rejection::LeaseGone(ended),
            None => Rejection::LeaseUnknown,
        }
    }

    /// Updates the deadline index and marks the row dirty after a lease has changed.
    pub(crate) fn lease_changed(&mut self, lease_id: LeaseId) {
        if let Some(slot_id) = self.table.leases.find(lease_id) {
            self.lease_changed_at(slot_id, lease_id);
        }
    }

    /// Like [`Self::lease_changed`], for a lease whose slot is known.
    pub(crate) fn lease_changed_at(&mut self, slot_id: SlotId, lease_id: LeaseId) {
        self.deadlines.follow(&self.table.leases, slot_id);
        self.dirty.leases.changed(slot_id, &lease_id);
    }
}
