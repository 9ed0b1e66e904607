//! A reference model of the lock state machine: a second implementation that is slow but simple.
//!
//! The real state machine uses indexes, heaps and fingerprints, and each of them can get out of
//! step with the data. The model has none. It stores plain vectors, computes every result by a
//! linear scan, and keeps entire commands for deduplication. It shares only the public command,
//! outcome and query types with the state machine, so a bug goes unnoticed only if both have it.
//! `model.rs` applies random commands to both and compares them after each command.
//!
//! The central type is [`LockRequest`], one lease that is either waiting or granted. There is no
//! lock object and no queue: the holders and waiters of a lock are found by filtering all requests
//! by name, and the queue is sorted by rank and arrival.
//!
//! The model implements every feature level, because old log entries must replay unchanged. A new
//! rule is added here in the same change as in the state machine. Named holders, take-overs, edits
//! and ticks are the exception: their model is in `named/reference_model`.
//!
//! | module | rules |
//! |---|---|
//! | this one | acquire, grant, attach, renew, release, force release |
//! | `acquire_options` | freezes, builds, priorities, pools |
//! | `multi_lock` | reacquire, multi-lock requests, hand-over |
//! | `expiry` | deadlines, tombstones, sessions |
//! | `budget` | the work limits of one command |
//! | `deadlock`, `quotas`, `txn`, `system_records` | as named |
//! | `values`, `archive` | lock-delay, values, history |
//! | `queries` | read-only views |

mod acquire_options;
mod archive;
mod budget;
mod deadlock;
mod expiry;
mod multi_lock;
mod queries;
mod quotas;
mod system_records;
mod txn;
mod values;

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, AcquireMany, Command, ForceTarget, HandOver, LeaseLifetime, Mode, OpenSession,
};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::history::PastGrant;
use oarlock_core::ids::{
    AccountId, LeaseId, LockName, Reason, RecordKey, RequestId, Revision, SessionId, Token,
    WaiterId,
};
use oarlock_core::limits::Limits;
use oarlock_core::outcome::{EndReason, LeaseEnd, Outcome, QueuePosition, Rejection, ValueInfo};
use oarlock_core::system_records::Record;
use oarlock_core::time::{LeaseTime, LockDelay, Wait};

/// The entire state of the reference model.
pub(crate) struct ReferenceModel {
    limits: Limits,
    clock: LeaseTime,
    wall_ms: u64,
    /// The feature level of the current command.
    level: u16,
    /// Below level 6: the current transaction uses a held key, and so bypasses all freezes.
    bypasses_all: bool,
    /// From level 6: the freezes that the current transaction bypasses, because they cover a held
    /// key that it uses.
    bypassed: Vec<LeaseId>,
    token: u64,
    revision: u64,
    requests: Vec<LockRequest>,
    sessions: Vec<Session>,
    facts: Vec<LockFacts>,
    kept: Vec<Vec<Tombstone>>,
    recent: Vec<Vec<Tombstone>>,
    history: Vec<Vec<PastGrant>>,
    archive: Vec<archive::ArchivedLock>,
    events: Vec<Event>,
    /// System records, in write order.
    records: Vec<(RecordKey, Record)>,
    puts: u64,
    /// The leases and sessions that count against a quota, each with its account.
    charges: Vec<(ObjectId, AccountId)>,
    /// The lock-delays and values that count against a quota, each with its account.
    left: Vec<(quotas::Leftover, AccountId)>,
    budget: budget::GrantBudget,
    /// Locks whose grants are deferred to an `Advance`, each with the time of the deferral.
    deferred: Vec<(LeaseTime, LockName)>,
    /// Counts requests, to order the waiters of equal priority.
    arrivals: u64,
    /// Per lock, the latest granted build and the time until which it is retained.
    builds: Vec<(LockName, u64, LeaseTime)>,
    /// Per lock, the account that its latest build was charged to.
    build_owners: std::collections::BTreeMap<LockName, Option<AccountId>>,
    /// The first lease of the charged command that is running.
    pending_charge: Option<(ObjectId, AccountId)>,
    thaws: Vec<acquire_options::PendingThaw>,
    /// Per lock, the limit of the latest request for permits.
    permit_limits: std::collections::BTreeMap<LockName, u64>,
}

/// One lease, waiting or granted, with the parameters that it was requested with.
#[derive(Clone)]
struct LockRequest {
    params: Acquire,
    /// The command that created the lease, for deduplication.
    command: Command,
    /// All lease ids of a multi-lock request. Empty for a single-lock request.
    group: Vec<LeaseId>,
    requested_at: LeaseTime,
    state: LeaseState,
    terms: AcquireOptions,
    /// The sort key in the queue: the rank (lower goes first), then the arrival number.
    queue_key: (u8, u64),
    /// The payload, if a transaction created the lease.
    written: Option<txn::KeyState>,
    /// For a placeholder lease, the end of the minimum hold time that it enforces.
    kept_until: Option<LeaseTime>,
}

#[derive(Clone)]
enum LeaseState {
    Waiting { wait_until: LeaseTime, grace_until: Option<LeaseTime> },
    Held(HeldState),
}

#[derive(Clone)]
struct HeldState {
    token: Token,
    granted_at: LeaseTime,
    wall_ms: u64,
    renewed_at: LeaseTime,
    own_deadline: Option<LeaseTime>,
    claim_until: Option<LeaseTime>,
}

#[derive(Clone)]
struct Session {
    params: OpenSession,
    renewed_at: LeaseTime,
    deadline: LeaseTime,
}

/// The state of a lock that cannot be derived from its leases.
struct LockFacts {
    name: LockName,
    revision: Revision,
    last_token: Option<Token>,
    closed_until: Option<LeaseTime>,
    value: Option<ValueInfo>,
}

/// An ended lease or session, with the command that created it.
struct Tombstone {
    params: Command,
    request_id: Option<RequestId>,
    lease: Option<LeaseEnd>,
    session: Option<(SessionId, EndReason)>,
    ended_at: LeaseTime,
}

/// An object with a deadline. The derived order breaks ties between equal deadlines.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum DeadlineKind {
    Lease(LeaseId),
    Session(SessionId),
    Lock(LockName),
    Build(LockName),
}

/// Clears the fields that may differ between a request and its retry: ids and the wait.
fn normalize(command: &Command) -> Command {
    match command.clone() {
        Command::Acquire(acquire) => Command::Acquire(Acquire {
            lease_id: LeaseId(0),
            wait: Wait::new(0).expect("no wait"),
            request_id: None,
            ..acquire
        }),
        Command::AcquireMany(mut many) => {
            for request in &mut many.claims {
                request.lease_id = LeaseId(0);
            }
            Command::AcquireMany(AcquireMany { wait: Wait::NONE, request_id: None, ..many })
        }
        Command::HandOver(hand_over) => {
            Command::HandOver(HandOver { new_lease_id: LeaseId(0), request_id: None, ..hand_over })
        }
        Command::OpenSession(open) => {
            Command::OpenSession(OpenSession { session_id: SessionId(0), request_id: None, ..open })
        }
        Command::AcquireWithOptions(mut params) => {
            let plain = normalize(&Command::AcquireMany(params.request.clone()));
            let Command::AcquireMany(request) = plain else { unreachable!("the same kind") };
            params.request = request;
            Command::AcquireWithOptions(params)
        }
        other => other,
    }
}

impl LockRequest {
    fn deadlines(&self) -> (Option<LeaseTime>, Option<LeaseTime>) {
        match &self.state {
            LeaseState::Waiting { wait_until, grace_until } => (Some(*wait_until), *grace_until),
            LeaseState::Held(holding) => (holding.own_deadline, holding.claim_until),
        }
    }

    fn is_first(&self) -> bool {
        self.group.first().is_none_or(|first| *first == self.params.lease_id)
    }

    fn deadline(&self) -> Option<LeaseTime> {
        if self.holding().is_none() && !self.is_first() {
            return None;
        }
        let (first, second) = self.deadlines();
        first.into_iter().chain(second).min()
    }

    fn holding(&self) -> Option<&HeldState> {
        match &self.state {
            LeaseState::Held(holding) => Some(holding),
            LeaseState::Waiting { .. } => None,
        }
    }

    fn session_id(&self) -> Option<SessionId> {
        match self.params.term {
            LeaseLifetime::Session(id) => Some(id),
            LeaseLifetime::Ttl(_) | LeaseLifetime::Forever => None,
        }
    }
}

fn rejected(rejection: Rejection) -> Outcome {
    Outcome::Rejected(rejection)
}

impl ReferenceModel {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            permit_limits: std::collections::BTreeMap::new(),
            clock: LeaseTime::default(),
            wall_ms: 0,
            level: 0,
            bypasses_all: false,
            bypassed: Vec::new(),
            token: 0,
            revision: 0,
            requests: Vec::new(),
            sessions: Vec::new(),
            facts: Vec::new(),
            kept: Vec::new(),
            recent: Vec::new(),
            history: Vec::new(),
            archive: Vec::new(),
            events: Vec::new(),
            records: Vec::new(),
            puts: 0,
            charges: Vec::new(),
            left: Vec::new(),
            budget: budget::GrantBudget::default(),
            deferred: Vec::new(),
            arrivals: 0,
            builds: Vec::new(),
            build_owners: std::collections::BTreeMap::new(),
            pending_charge: None,
            thaws: Vec::new(),
        }
    }

    /// Processes due deadlines and then runs the command. Returns its outcome and events.
    pub(crate) fn apply(
        &mut self,
        (level, wall_ms): (u16, u64),
        at: LeaseTime,
        command: &Command,
    ) -> (Outcome, Vec<Event>) {
        if self.level < 6 && level >= 6 && !self.freezes().is_empty() {
            self.thaw(&LockName::new("/").expect("a name").of_freeze());
        }
        self.level = level;
        self.evict_oldest_builds();
        self.wall_ms = wall_ms;
        self.clock = self.clock.max(at);
        self.budget = self.budget_for(command);
        let is_long = self.process_deadlines(command);
        let advances = matches!(command, Command::Advance);
        if advances {
            self.grant_deferred();
            self.continue_thaws();
        }
        let is_full = self.request_count() >= self.requests_max();
        let all = self.limits.chunks_forgotten_per_advance_max;
        self.evict_tombstones(if (advances && !is_long) || level < 5 {
            all
        } else {
            usize::from(is_full)
        });
        self.drop_ended_charges();
        let outcome = self.run(command);
        self.drop_ended_charges();
        (outcome, std::mem::take(&mut self.events))
    }

    fn run(&mut self, command: &Command) -> Outcome {
        match command {
            Command::Advance => Outcome::Done,
            Command::Acquire(acquire) => self.acquire(acquire, command),
            Command::Attach { lease_id } => self.attach(*lease_id, true),
            Command::Detach { lease_id } => self.detach(Some(*lease_id)),
            Command::AcquireExtended(_)
            | Command::HandOverTo(_)
            | Command::TransactAs(_)
            | Command::RenewHolder(_)
            | Command::ReleaseHolder(_)
            | Command::HolderRequest(_)
            | Command::AcquireOnce(_)
            | Command::Edit(_) => unreachable!("the model of named holders is in `named`"),
            Command::DetachAll => self.detach(None),
            Command::Renew { lease_id } => self.renew(*lease_id),
            Command::Release { lease_id } => self.release(*lease_id),
            Command::ForceRelease { name, target, reason, lock_delay } => {
                self.force(name, *target, reason, *lock_delay)
            }
            Command::SetValue { name, lease_id, value } => self.set(name, *lease_id, value.clone()),
            Command::DeleteValue { name } => self.unset(name),
            Command::PutRecord { key, value, expected } => self.put(key, value.as_ref(), *expected),
            Command::Transact(transact) => self.transact(transact, command),
            Command::Charged(charged) => self.charged(charged),
            Command::AcquireMany(many) => self.acquire_many(many, command),
            Command::AcquireWithOptions(params) => self.acquire_as(params, command),
            Command::HandOver(hand_over) => self.hand_over(hand_over, command),
            Command::OpenSession(open) => self.open(open, command),
            Command::RenewSession { session_id } => {
                self.renew_session(*session_id);
                match self.session_info(*session_id) {
                    Some(info) => Outcome::SessionRenewed(info),
                    None => rejected(self.session_gone(*session_id)),
                }
            }
            Command::CloseSession { session_id } => self.close(*session_id),
        }
    }

    fn emit(&mut self, kind: EventKind) {
        self.revision += 1;
        let revision = Revision(self.revision);
        let (name, token) = match &kind {
            EventKind::Granted { grant, .. } => (Some(grant.name.clone()), Some(grant.token)),
            EventKind::Queued { name, .. } => (Some(name.clone()), None),
            EventKind::Ended { ended, .. } => (Some(ended.name.clone()), None),
            EventKind::Reopened { name } | EventKind::ValueChanged { name, .. } => {
                (Some(name.clone()), None)
            }
            EventKind::SessionOpened { .. }
            | EventKind::SessionEnded { .. }
            | EventKind::LeaseChanged { .. }
            | EventKind::Published(_) => (None, None),
        };
        if let Some(name) = name {
            if let Some(fact) = self.facts.iter_mut().find(|fact| fact.name == name) {
                fact.revision = revision;
                fact.last_token = token.or(fact.last_token);
            } else {
                let (closed_until, value) = (None, None);
                self.facts.push(LockFacts {
                    name,
                    revision,
                    last_token: token,
                    closed_until,
                    value,
                });
            }
        }
        self.events.push(Event { revision, wall_ms: self.wall_ms, kind });
    }

    fn holders_of<'a>(&'a self, name: &'a LockName) -> impl Iterator<Item = &'a LockRequest> {
        self.requests.iter().filter(move |c| c.params.name == *name && self.represents_grant(c))
    }

    /// Returns whether the lease represents its grant among the holders. If a grant has multiple
    /// leases, the lowest lease id represents it.
    fn represents_grant(&self, request: &LockRequest) -> bool {
        let Some(holding) = request.holding() else { return false };
        let same = |other: &&LockRequest| other.holding().is_some_and(|h| h.token == holding.token);
        let first = self.requests.iter().filter(same).map(|other| other.params.lease_id).min();
        first == Some(request.params.lease_id)
    }

    fn queue_of<'a>(&'a self, name: &'a LockName) -> impl Iterator<Item = &'a LockRequest> {
        let waits =
            self.requests.iter().filter(|c| c.params.name == *name && c.holding().is_none());
        let mut queue: Vec<&LockRequest> = waits.collect();
        queue.sort_by_key(|request| request.queue_key);
        queue.into_iter()
    }

    fn compatible(&self, name: &LockName, mode: Mode) -> bool {
        let mut modes: Vec<Mode> = self.holders_of(name).map(|c| c.params.mode).collect();
        modes.push(mode);
        let shared = modes.iter().all(|mode| *mode == Mode::Shared);
        let permits: Vec<(u64, u64)> = modes.iter().filter_map(|mode| permits(*mode)).collect();
        let taken: u64 = permits.iter().map(|(count, _)| count).sum();
        let within = permits.len() == modes.len() && Some(taken) <= self.permit_limit(name);
        modes.len() == 1 || shared || within
    }

    /// Returns the permit limit of a lock, which applies only while a lease holds or waits for
    /// permits.
    fn permit_limit(&self, name: &LockName) -> Option<u64> {
        let mut claims = self.requests.iter().filter(|request| request.params.name == *name);
        let is_pool = claims.any(|request| permits(request.params.mode).is_some());
        if is_pool { self.permit_limits.get(name).copied() } else { None }
    }

    fn conflicting_limit(&self, acquire: &Acquire) -> Option<u64> {
        let (_, params) = permits(acquire.mode)?;
        self.permit_limit(&acquire.name).filter(|limit| *limit != params)
    }

    /// Adopts the permit limit of an accepted request. Returns whether the lock had a different
    /// limit.
    fn adopt_permit_limit(&mut self, acquire: &Acquire) -> bool {
        let is_other = self.conflicting_limit(acquire).is_some();
        if let Some((_, limit)) = permits(acquire.mode) {
            self.permit_limits.insert(acquire.name.clone(), limit);
        }
        is_other
    }

    fn closed(&self, name: &LockName) -> bool {
        self.fact(name).is_some_and(|fact| fact.closed_until.is_some())
    }

    fn closed_count(&self) -> usize {
        self.facts.iter().filter(|fact| fact.closed_until.is_some()).count()
    }

    fn fact(&self, name: &LockName) -> Option<&LockFacts> {
        self.facts.iter().find(|fact| fact.name == *name)
    }

    /// Looks up an earlier request by request id, or else by the lease or session id, and returns
    /// what it created. Returns `None` for a new request.
    fn find_duplicate(&self, request_id: Option<RequestId>, command: &Command) -> Option<ObjectId> {
        let live = self.requests.iter().map(|c| {
            let known = ObjectId::Lease(c.params.lease_id);
            (known, c.params.request_id, c.command.clone())
        });
        let open = self.sessions.iter().map(|s| {
            let known = ObjectId::Session(s.params.session_id);
            (known, s.params.request_id, Command::OpenSession(s.params.clone()))
        });
        let over = self.tombstones().map(|tombstone| {
            let known = match (&tombstone.lease, tombstone.session) {
                (Some(ended), _) => ObjectId::Lease(ended.lease_id),
                (None, Some((id, _))) => ObjectId::Session(id),
                (None, None) => unreachable!("nothing ended"),
            };
            (known, tombstone.request_id, tombstone.params.clone())
        });
        let wanted = match command {
            Command::Acquire(acquire) => ObjectId::Lease(acquire.lease_id),
            Command::OpenSession(open) => ObjectId::Session(open.session_id),
            Command::AcquireMany(many) => ObjectId::Lease(many.claims[0].lease_id),
            Command::AcquireWithOptions(params) => {
                ObjectId::Lease(params.request.claims[0].lease_id)
            }
            Command::HandOver(hand_over) => ObjectId::Lease(hand_over.new_lease_id),
            _ => unreachable!("only these are remembered"),
        };
        let all: Vec<(ObjectId, Option<RequestId>, Command)> =
            live.chain(open).chain(over).collect();
        let by_request = all.iter().find(|(_, id, _)| id.is_some() && *id == request_id);
        let (known, first_id, first) =
            by_request.or_else(|| all.iter().find(|(known, _, _)| *known == wanted))?;
        let same_id = request_id.is_none() || request_id == *first_id;
        let same = same_id && normalize(first) == normalize(command);
        Some(if same { *known } else { ObjectId::Other })
    }

    fn acquire(&mut self, acquire: &Acquire, command: &Command) -> Outcome {
        match self.find_duplicate(acquire.request_id, command) {
            Some(ObjectId::Lease(id)) => return self.attach(id, id == acquire.lease_id),
            Some(ObjectId::Session(_) | ObjectId::Other) => {
                return rejected(Rejection::RequestIdReused);
            }
            None => {}
        }
        if let Some(rejection) = self.rejection_for(acquire) {
            return rejected(rejection);
        }
        if let Some(first) = self.held_by_session(acquire) {
            return self.reacquire(acquire, command, &first);
        }
        let is_immediate = self.fits_now(acquire, &AcquireOptions::default());
        let has_new_limit = self.adopt_permit_limit(acquire);
        self.push(acquire, command, Vec::new());
        if is_immediate {
            self.grant_lease(acquire.lease_id, false);
            return Outcome::Granted(Box::new(self.grant(acquire.lease_id).expect("granted")));
        }
        let queued = self.emit_queued(acquire);
        if has_new_limit {
            self.grant_waiters(&acquire.name);
        }
        Outcome::Queued(queued)
    }

    fn fits_now(&self, acquire: &Acquire, terms: &AcquireOptions) -> bool {
        let name = &acquire.name;
        !self.is_frozen(name, terms)
            && self.conflicting_limit(acquire).is_none()
            && self.next_waiter(name).is_none()
            && !self.closed(name)
            && self.compatible(name, acquire.mode)
            && self.holders_of(name).count() < self.limits.holders_max
    }

    fn push(&mut self, acquire: &Acquire, command: &Command, group: Vec<LeaseId>) {
        let wait_until = self.clock.plus_ms(acquire.wait.ms());
        let state = LeaseState::Waiting { wait_until, grace_until: None };
        let (params, command, requested_at) = (acquire.clone(), command.clone(), self.clock);
        self.arrivals += 1;
        let queue_key = (if self.level >= 5 { 11 } else { 0 }, self.arrivals);
        let terms = AcquireOptions::default();
        let request = LockRequest {
            params,
            command,
            group,
            requested_at,
            state,
            terms,
            queue_key,
            written: None,
            kept_until: None,
        };
        self.requests.push(request);
    }

    fn emit_queued(&mut self, acquire: &Acquire) -> QueuePosition {
        let name = &acquire.name;
        let queue_length = self.queue_of(name).count() as u64;
        let owner = acquire.owner.clone();
        let metadata = acquire.metadata.clone();
        self.emit(EventKind::Queued { name: name.clone(), owner, metadata, queue_length });
        QueuePosition { lease_id: acquire.lease_id, position: queue_length }
    }

    fn rejection_for(&self, acquire: &Acquire) -> Option<Rejection> {
        let limits = &self.limits;
        let full = |count: usize, limit: usize| count >= limit;
        if acquire.request_id.is_some() && full(self.request_count(), self.requests_max()) {
            return Some(Rejection::AnswersFull { limit: self.requests_max() as u64 });
        }
        let session = match acquire.term {
            LeaseLifetime::Session(id) => Some(id),
            LeaseLifetime::Ttl(_) | LeaseLifetime::Forever => None,
        };
        if let Some(id) = session
            && self.session_info(id).is_none()
        {
            return Some(self.session_gone(id));
        }
        let shares = self.held_by_session(acquire).is_some();
        if !shares && self.token >= limits.token_max {
            return Some(Rejection::TokensExhausted);
        }
        if !shares && let Some(rejection) = self.check_lock(acquire, &AcquireOptions::default()) {
            return Some(rejection);
        }
        if !shares
            && !self.fits_now(acquire, &AcquireOptions::default())
            && let Some(cycle) = self.cycle(std::slice::from_ref(acquire), None)
        {
            return Some(Rejection::Deadlock(cycle));
        }
        let per_session = limits.leases_per_session_max;
        if session.is_some_and(|id| full(self.leases_of(id).len(), per_session)) {
            return Some(Rejection::SessionLeasesFull { limit: per_session as u64 });
        }
        let full = full(self.requests.len() + self.closed_count(), limits.leases_max);
        full.then_some(Rejection::LeasesFull { limit: limits.leases_max as u64 })
    }

    /// Returns the rejection that follows from the lock and its queue, ignoring cluster-wide
    /// limits.
    fn check_lock(&self, acquire: &Acquire, terms: &AcquireOptions) -> Option<Rejection> {
        let limits = &self.limits;
        let full = |count: usize, limit: usize| count >= limit;
        let name = &acquire.name;
        let queue_length = self.queue_of(name).count();
        let other = self.conflicting_limit(acquire);
        if let Some(limit) = other
            && (self.level < 6 || acquire.wait.ms() == 0)
        {
            return Some(Rejection::PermitLimitDiffers { limit });
        }
        if let Some(rejection) = self.check_build(name, terms) {
            return Some(rejection);
        }
        if acquire.wait.ms() == 0 && self.is_frozen(name, terms) {
            return Some(self.frozen(name));
        }
        let fits = self.next_waiter(name).is_none()
            && !self.closed(name)
            && self.compatible(name, acquire.mode);
        let crowded = full(self.holders_of(name).count(), limits.holders_max);
        if acquire.wait.ms() == 0 && !fits {
            return Some(Rejection::LockHeld(Box::new(self.contention(name))));
        }
        if acquire.wait.ms() == 0 && crowded {
            return Some(Rejection::HoldersFull { limit: limits.holders_max as u64 });
        }
        let fits = fits && !self.is_frozen(name, terms) && other.is_none();
        if (!fits || crowded) && full(queue_length, limits.queue_length_max) {
            return Some(Rejection::QueueFull { limit: limits.queue_length_max as u64 });
        }
        let builds = self.builds_beside(name, terms);
        if (!fits || crowded) && terms.build.is_some() && full(builds, limits.builds_waiting_max) {
            return Some(Rejection::QueueFull { limit: limits.builds_waiting_max as u64 });
        }
        None
    }

    fn request_mut(&mut self, id: LeaseId) -> Option<&mut LockRequest> {
        self.requests.iter_mut().find(|request| request.params.lease_id == id)
    }

    /// Grants a waiting lease.
    fn grant_lease(&mut self, id: LeaseId, queued: bool) {
        let detached = self.detached(id);
        self.grant_lease_as(id, queued, detached);
    }

    fn grant_lease_as(&mut self, id: LeaseId, queued: bool, detached: bool) {
        self.token += 1;
        let (token, clock, wall_ms) = (Token(self.token), self.clock, self.wall_ms);
        let level = self.level;
        let in_group = !self.find(id).expect("a claim to grant").group.is_empty();
        let request = self.request_mut(id).expect("a claim to grant");
        let own_deadline = match request.params.term {
            LeaseLifetime::Ttl(ttl) => Some(clock.plus_ms(ttl.ms())),
            LeaseLifetime::Forever | LeaseLifetime::Session(_) => None,
        };
        let latest = request.terms.max_hold.map(|it| clock.plus_ms(it.ms()));
        let own_deadline = own_deadline.into_iter().chain(latest).chain(request.kept_until).min();
        let grace_ms = request.params.grace.ms();
        // A multi-lock grant from the queue must be claimed, even if its client is attached.
        let fetches = level >= 6 && queued && in_group;
        let claim_until = if detached {
            Some(clock.plus_ms(grace_ms))
        } else {
            fetches.then(|| clock.plus_ms(grace_ms.max(5_000)))
        };
        request.state = LeaseState::Held(HeldState {
            token,
            granted_at: clock,
            wall_ms,
            renewed_at: clock,
            own_deadline,
            claim_until,
        });
        let grant = Box::new(self.grant(id).expect("granted"));
        let name = grant.name.clone();
        self.emit(EventKind::Granted { grant, attached: !detached, queued, in_group });
        if !detached || self.level < 6 {
            self.note_build(id);
        }
        if self.level >= 6 {
            self.grant_behind_frozen(&name);
        }
    }

    /// Returns whether a waiter is detached. For a multi-lock request, its first lease decides.
    fn detached(&self, id: LeaseId) -> bool {
        let request = self.find(id).expect("a claim");
        let first = request.group.first().and_then(|first| self.find(*first)).unwrap_or(request);
        matches!(&first.state, LeaseState::Waiting { grace_until: Some(_), .. })
    }

    /// Grants the waiters of a lock, and then those of the locks affected by these grants, until
    /// none is eligible or the budget is used up.
    fn grant_waiters(&mut self, name: &LockName) {
        let mut names = vec![name.clone()];
        while let Some(name) = names.pop() {
            let mut others = self.thaw(&name);
            let mut is_deferred = self.budget.is_exhausted() && self.has_grantable_queue(&name);
            while !is_deferred && let Some(size) = self.next_size(&name) {
                is_deferred = !self.budget.take(size);
                let ready = if is_deferred { None } else { self.ready(&name) };
                let Some(ready) = ready else { break };
                if self.token + ready.len() as u64 > self.limits.token_max {
                    break;
                }
                // The first lease stores the attachment state of the entire request.
                let detached = self.detached(ready[0]);
                if self.find(ready[0]).expect("a waiter").terms.is_any {
                    others.extend(self.grant_from_pool(ready[0], detached));
                    continue;
                }
                for id in &ready {
                    let other = self.find(*id).expect("a waiter").params.name.clone();
                    others.extend(Some(other).filter(|other| *other != name));
                    self.grant_lease_as(*id, true, detached);
                }
            }
            self.set_deferred(&name, is_deferred);
            self.drop_if_free(&name);
            names.extend(others);
        }
    }

    /// Returns the leases of the next eligible request, if all of them can be granted now.
    fn ready(&self, name: &LockName) -> Option<Vec<LeaseId>> {
        let front = self.next_waiter(name)?;
        let single = vec![front.params.lease_id];
        let is_alone = front.group.is_empty() || front.terms.is_any;
        let all = if is_alone { single } else { front.group.clone() };
        let can = |id: &LeaseId| {
            let request = self.find(*id).expect("all wait together");
            let name = &request.params.name;
            self.next_waiter(name).map(|front| front.params.lease_id) == Some(*id)
                && self.holders_of(name).count() < self.limits.holders_max
                && self.compatible(name, request.params.mode)
                && !self.closed(name)
        };
        all.iter().all(can).then_some(all)
    }

    fn drop_if_free(&mut self, name: &LockName) {
        if !self.requests.iter().any(|request| request.params.name == *name) {
            let has_build = self.builds.iter().any(|(other, _, _)| other == name);
            let kept =
                |fact: &LockFacts| has_build || fact.closed_until.is_some() || fact.value.is_some();
            self.facts.retain(|fact| fact.name != *name || kept(fact));
        }
    }

    fn attach(&mut self, id: LeaseId, is_attached: bool) -> Outcome {
        match self.group_of(id) {
            Some(all) => self.attach_group(&all, is_attached),
            None => self.attach_single(id, is_attached),
        }
    }

    fn attach_single(&mut self, id: LeaseId, is_attached: bool) -> Outcome {
        let Some(request) = self.request_mut(id) else { return self.lease_gone(id) };
        match &mut request.state {
            LeaseState::Waiting { grace_until, .. } => {
                if is_attached {
                    *grace_until = None;
                }
                let position = self.position(id);
                Outcome::Queued(QueuePosition { lease_id: id, position })
            }
            LeaseState::Held(holding) => {
                if holding.claim_until.take().is_some() && self.level >= 6 {
                    self.note_build(id);
                }
                Outcome::Granted(Box::new(self.grant(id).expect("held")))
            }
        }
    }

    fn detach(&mut self, only: Option<LeaseId>) -> Outcome {
        if only.is_none() && self.level >= 5 {
            return self.detach_batch();
        }
        let clock = self.clock;
        let only = only.map(|id| {
            let request = self.find(id).filter(|request| request.holding().is_none());
            request.and_then(|request| request.group.first().copied()).unwrap_or(id)
        });
        for request in &mut self.requests {
            let meant = request.is_first() && only.is_none_or(|id| id == request.params.lease_id);
            if let LeaseState::Waiting { grace_until: grace_until @ None, .. } = &mut request.state
                && meant
            {
                *grace_until = Some(clock.plus_ms(request.params.grace.ms()));
            }
        }
        Outcome::Done
    }

    fn lease_gone(&self, id: LeaseId) -> Outcome {
        rejected(match self.ended(id) {
            Some(ended) => Rejection::LeaseGone(ended.clone()),
            None => Rejection::LeaseUnknown,
        })
    }

    fn renew(&mut self, id: LeaseId) -> Outcome {
        let clock = self.clock;
        let Some(request) = self.request_mut(id) else { return self.lease_gone(id) };
        let session_id = request.session_id();
        let LeaseState::Held(holding) = &mut request.state else {
            return rejected(Rejection::LeaseWaiting);
        };
        let is_claimed = holding.claim_until.take().is_some();
        holding.renewed_at = clock;
        let written_ms = request.written.as_ref().and_then(|written| written.ttl_ms);
        let ttl_ms = match request.params.term {
            LeaseLifetime::Ttl(ttl) => Some(ttl.ms()),
            LeaseLifetime::Forever | LeaseLifetime::Session(_) => written_ms,
        };
        if let Some(ttl_ms) = ttl_ms {
            let latest = request.terms.max_hold.map(|it| holding.granted_at.plus_ms(it.ms()));
            let later = latest.into_iter().chain([clock.plus_ms(ttl_ms)]).min().expect("one");
            holding.own_deadline = holding.own_deadline.map(|old| old.max(later));
        }
        if is_claimed && self.level >= 6 {
            self.note_build(id);
        }
        if let Some(session_id) = session_id {
            self.renew_session(session_id);
        }
        Outcome::Renewed(Box::new(self.grant(id).expect("held")))
    }

    fn release(&mut self, id: LeaseId) -> Outcome {
        let is_unclaimed = |id: &LeaseId| {
            let holding = self.find(*id).and_then(LockRequest::holding);
            holding.is_some_and(|holding| holding.claim_until.is_some())
        };
        let all = self.group_of(id).filter(|_| is_unclaimed(&id) && self.level >= 6);
        let all = all.into_iter().flatten().filter(|other| *other != id && is_unclaimed(other));
        let others: Vec<LeaseId> = all.collect();
        if let Some(ended) = self.end_request(id, EndReason::Released) {
            for other in others {
                self.end_request(other, EndReason::Released);
            }
            return Outcome::Released(ended);
        }
        match self.ended(id) {
            Some(ended) if ended.how == EndReason::Released => Outcome::Released(ended.clone()),
            _ => self.lease_gone(id),
        }
    }

    fn remove_waiter(&mut self, name: &LockName, waiter: WaiterId, reason: &Reason) -> Outcome {
        let found = self.requests.iter().find(|request| {
            let is_named = WaiterId::of(request.params.lease_id) == waiter;
            is_named && request.params.name == *name && request.holding().is_none()
        });
        let Some(request) = found else { return Outcome::ForceReleased(Vec::new()) };
        let id = request.params.lease_id;
        let all = if request.group.is_empty() { vec![id] } else { request.group.clone() };
        let mut ended: Vec<LeaseEnd> =
            all.iter().filter_map(|id| self.end(*id, EndReason::Forced, Some(reason))).collect();
        for one in &ended {
            self.grant_waiters(&one.name);
        }
        ended.retain(|one| one.lease_id == id);
        Outcome::ForceReleased(ended)
    }

    fn force(
        &mut self,
        name: &LockName,
        target: ForceTarget,
        reason: &Reason,
        lock_delay: Option<LockDelay>,
    ) -> Outcome {
        if let ForceTarget::Waiter(waiter) = target {
            return self.remove_waiter(name, waiter, reason);
        }
        let mut taken: Vec<(Token, LeaseId)> = self
            .requests
            .iter()
            .filter(|request| request.params.name == *name && request.holding().is_some())
            .map(|c| (c.holding().expect("a holder").token, c.params.lease_id))
            .filter(|(token, _)| [ForceTarget::All, ForceTarget::Token(*token)].contains(&target))
            .collect();
        taken.sort_unstable();
        if self.level >= 5 && target == ForceTarget::All {
            self.truncate_to_force_limit(&mut taken);
        }
        let is_free = self.holders_of(name).count() == 0;
        let newest = self.fact(name).and_then(|fact| fact.last_token);
        let names_it = self.level >= 5 && is_free && newest.map(ForceTarget::Token) == Some(target);
        let left = taken.iter().map(|(_, id)| {
            let request = self.find(*id).expect("a holder");
            let delayed = self.clock.plus_ms(request.params.lock_delay.ms());
            let deadline = self.effective_deadline(request).unwrap_or(delayed);
            let trusted = match (&request.params.term, &request.written) {
                (LeaseLifetime::Forever, None) if self.level >= 6 => delayed,
                (LeaseLifetime::Forever, Some(_)) if self.level >= 6 => {
                    deadline.min(self.clock.plus_ms(3_600_000))
                }
                _ => deadline,
            };
            if self.level >= 7 { trusted.max(delayed) } else { trusted }
        });
        let left = left.max().unwrap_or(self.clock);
        let account_of = |id: LeaseId| {
            let mut charges = self.charges.iter();
            charges.find(|(known, _)| *known == ObjectId::Lease(id)).map(|(_, account)| *account)
        };
        let account = taken.iter().find_map(|(_, id)| account_of(*id));
        let ids = taken.into_iter().map(|(_, id)| id);
        let mut ended: Vec<LeaseEnd> =
            ids.filter_map(|id| self.end(id, EndReason::Forced, Some(reason))).collect();
        ended.dedup_by_key(|ended| ended.token);
        let chosen = lock_delay.map(|delay| self.clock.plus_ms(delay.ms()));
        let was_closed = self.closed(name);
        match chosen {
            // The operator's delay replaces a running lock-delay, whatever its cause.
            Some(until)
                if was_closed && (names_it || (self.level >= 2 && target == ForceTarget::All)) =>
            {
                if until > self.clock {
                    let fact = self.facts.iter_mut().find(|fact| fact.name == *name);
                    fact.expect("a closed lock").closed_until = Some(until);
                } else {
                    self.end_lock_delay(name);
                }
            }
            _ if ended.is_empty() => {}
            _ => {
                let closes = self.start_lock_delay(name, chosen.unwrap_or(left));
                if let Some(account) = account.filter(|_| closes && self.level >= 6) {
                    self.charge_closed_to(account, name);
                }
            }
        }
        if !ended.is_empty() {
            self.grant_waiters(name);
        }
        Outcome::ForceReleased(ended)
    }
}

/// Returns the permit count and the limit of a mode.
fn permits(mode: Mode) -> Option<(u64, u64)> {
    match mode {
        Mode::Exclusive | Mode::Shared => None,
        Mode::Permits(permits) => Some((permits.count().into(), permits.limit().into())),
    }
}

/// The lease or session that a request created.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectId {
    Lease(LeaseId),
    Session(SessionId),
    /// The id belongs to a different command, so the request is not a retry.
    Other,
}
