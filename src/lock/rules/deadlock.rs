//! Rejects a wait that would close a cycle: sessions that wait for each other would all wait until
//! one of them times out.
//!
//! A session waits for another if one of its claims cannot be granted before a lease of the other
//! ends. Such a lease is a holder that is incompatible with the claim or with a waiter ahead of it,
//! or a waiter ahead that is incompatible with the claim or with a waiter between them. A lease
//! with permits counts only if the claim would not fit even after all other leases had ended. So
//! waits that merely converge are no cycle. A request for several locks blocks all claims behind
//! it.
//!
//! A named holder counts as a session. It waits for a lock only with its first place in the queue, and not at all if it has the
//! lock: its other claims join that grant. Its commands are independent processes, so its waits
//! block only its kept leases. A command with an inherited name is ignored like an anonymous one.
//!
//! The search is breadth first, so it reports a shortest cycle. It is skipped if no claim can wait
//! for the session; the common case then costs only a look at the session's own leases. Two limits
//! bound the search: the places that it visits, and the leases of the sessions that it reaches.
//! Beyond them the wait is admitted, and ends by its own deadline at the latest. Leases without a
//! session are ignored, because the cluster cannot tell which of them belong to one client. So are the waiters that a new
//! claim overtakes by its priority: a cycle that leads through one of them also ends by a deadline.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::command::named::HolderId;
use crate::command::{Claim, LeaseTerm, Mode};
use crate::holder_table::NamedHolder;
use crate::ids::{LeaseId, LockName, Owner, SessionId};
use crate::lease::{Lease, LeaseState};
use crate::level::{LEVEL_OF_BOUNDED_STEPS, LEVEL_OF_INDEPENDENT_COMMANDS};
use crate::limits::DEADLOCK_WALK_MAX_AT_LEVEL_5;
use crate::lock_request::LockRequest;
use crate::machine::Machine;
use crate::outcome::{CycleStep, Rejection};
use crate::slab::Place;

/// A client whose leases the cluster knows to belong together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party<'a> {
    Session(SessionId),
    Holder(&'a HolderId),
}

/// The modes of a claim and of the waiters between it and a place in the queue.
#[derive(Clone, Copy, Default)]
struct Behind {
    exclusive: bool,
    shared: bool,
    permits_max: u32,
    /// The limit of permits of the lock.
    limit: u32,
}

impl Behind {
    fn and(mut self, mode: Mode) -> Self {
        match mode {
            Mode::Exclusive => self.exclusive = true,
            Mode::Shared => self.shared = true,
            Mode::Permits(permits) => self.permits_max = self.permits_max.max(permits.count()),
        }
        self
    }

    /// Whether a lease with this mode has to end before all of these claims can be granted.
    fn must_see_go(self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => true,
            Mode::Shared => self.exclusive || self.permits_max > 0,
            Mode::Permits(permits) => {
                let others = self.limit.saturating_sub(permits.count());
                self.exclusive || self.shared || self.permits_max > others
            }
        }
    }
}

/// A claim that waits, or would wait.
struct Want<'a> {
    owner: &'a Owner,
    party: Party<'a>,
    name: &'a LockName,
    /// The place of its lock, if there is such a lock.
    lock: Option<Place>,
    mode: Mode,
    /// The ticket of the claim; `None` for a new claim at the end of the queue.
    ticket: Option<u64>,
}

/// A session that the search reached, with the step that led there and the visit that it came from.
struct Visit<'a> {
    party: Party<'a>,
    step: CycleStep,
    from: Option<usize>,
}

struct Search<'a> {
    machine: &'a Machine,
    target: Party<'a>,
    /// A lease that is about to be handed over to the target, and its new owner.
    heir: Option<(LeaseId, &'a Owner)>,
    visits: Vec<Visit<'a>>,
    seen: BTreeSet<Party<'a>>,
    edges_left: usize,
    leases_left: usize,
}

impl Machine {
    /// Rejects the claims of one request if their wait would close a cycle.
    pub(crate) fn no_deadlock(&self, request: &LockRequest<'_>) -> Result<(), Rejection> {
        let target = match (request.term, &request.link) {
            (LeaseTerm::Session(session_id), _) => Party::Session(session_id),
            (_, Some(link)) if !link.role.is_inherited() => Party::Holder(&link.holder),
            (LeaseTerm::Ttl(_) | LeaseTerm::Forever, _) => return Ok(()),
        };
        let claims = request.claims();
        // The search judges permits by the present limit.
        let sets_limit =
            |claim: &Claim| self.lock_of(claim, None).other_limit(claim.mode).is_some();
        if !self.may_be_waited_for(target, claims) || claims.iter().any(sets_limit) {
            return Ok(());
        }
        let rank = request.terms.is_some().then(|| self.rank(request));
        let wants = claims.iter().map(|claim| {
            let lock = self.table.locks.find(&claim.name);
            let queue = lock.and_then(|lock| self.table.locks.at(lock)).map(|lock| &lock.queue);
            Want {
                owner: request.owner,
                party: target,
                name: &claim.name,
                lock,
                mode: claim.mode,
                ticket: rank.and_then(|rank| Some(queue?.next_ticket(Some(rank)))),
            }
        });
        Search::new(self, target, None).run(wants)
    }

    /// Rejects a hand-over after which the new holder would wait for itself.
    pub(crate) fn no_deadlock_after(
        &self,
        lease_id: LeaseId,
        party: Party<'_>,
        owner: &Owner,
    ) -> Result<(), Rejection> {
        // The waiters of a named holder join the grant that it gets.
        let given = self.table.leases.get(&lease_id).map(|lease| lease.lock);
        let is_session = matches!(party, Party::Session(_));
        let wants = self.wants_of(party).filter(|want| is_session || want.lock != given);
        Search::new(self, party, Some((lease_id, owner))).run(wants)
    }

    /// Whether a lease of this session may block another claim, `claims` included. If not, no cycle
    /// leads back to the session.
    fn may_be_waited_for(&self, party: Party<'_>, claims: &[Claim]) -> bool {
        self.leases_of(party).any(|lease_id| {
            let Some(lease) = self.table.leases.get(&lease_id) else { return false };
            let waiters = self.table.locks.at(lease.lock).map_or(0, |lock| lock.queue.len());
            let itself = usize::from(lease.token().is_none());
            waiters > itself || claims.iter().any(|claim| claim.name == lease.name)
        })
    }

    /// The party whose waits prevent a lease from ending.
    fn party_of<'a>(&'a self, lease: &'a Lease) -> Option<Party<'a>> {
        let is_independent =
            self.level >= LEVEL_OF_INDEPENDENT_COMMANDS && self.shown_for(lease).is_inside();
        let holder = if is_independent { None } else { lease.holder() };
        lease.session_id().map(Party::Session).or_else(|| holder.map(Party::Holder))
    }

    fn leases_of(&self, party: Party<'_>) -> impl Iterator<Item = LeaseId> + use<'_> {
        let (session, holder) = match party {
            Party::Session(session_id) => (self.sessions.open.get(&session_id), None),
            Party::Holder(id) => (None, self.table.named.get(id)),
        };
        let of_session = session.into_iter().flat_map(|opened| opened.leases.iter().copied());
        of_session.chain(holder.into_iter().flat_map(NamedHolder::leases))
    }

    fn lease_count(&self, party: Party<'_>) -> usize {
        match party {
            Party::Session(session_id) => self.session_lease_count(session_id),
            Party::Holder(id) => self.table.named.get(id).map_or(0, NamedHolder::len),
        }
    }

    /// The waiting claims of a session in the order of their lease ids, or of a named holder in the order of their locks.
    fn wants_of<'a>(&'a self, party: Party<'a>) -> impl Iterator<Item = Want<'a>> {
        self.leases_of(party).filter_map(move |lease_id| {
            let lease = self.table.leases.get(&lease_id)?;
            let LeaseState::Waiting(waiting) = &lease.state else { return None };
            // A request for any of several locks waits for no single one.
            if lease.is_any() || lease.is_inherited() {
                return None;
            }
            Some(Want {
                owner: &lease.owner,
                party,
                name: &lease.name,
                lock: Some(lease.lock),
                mode: lease.mode,
                ticket: Some(waiting.ticket),
            })
        })
    }
}

impl<'a> Search<'a> {
    fn new(machine: &'a Machine, target: Party<'a>, heir: Option<(LeaseId, &'a Owner)>) -> Self {
        let bound = machine.limits.deadlock_walk_max;
        let is_bounded = machine.level() >= LEVEL_OF_BOUNDED_STEPS;
        let bound = if is_bounded { bound.min(DEADLOCK_WALK_MAX_AT_LEVEL_5) } else { bound };
        Self {
            machine,
            target,
            heir,
            visits: Vec::new(),
            seen: BTreeSet::new(),
            edges_left: bound,
            leases_left: bound,
        }
    }

    fn run<'w>(mut self, wants: impl Iterator<Item = Want<'w>>) -> Result<(), Rejection> {
        for want in wants {
            self.follow(&want, None)?;
        }
        let mut next = 0_usize;
        while let Some(visit) = self.visits.get(next) {
            let machine = self.machine;
            let leases = machine.lease_count(visit.party);
            if self.edges_left == 0 || leases > self.leases_left {
                break;
            }
            self.leases_left = self.leases_left.saturating_sub(leases);
            for want in machine.wants_of(visit.party) {
                self.follow(&want, Some(next))?;
            }
            next = next.saturating_add(1);
        }
        Ok(())
    }

    /// Visits the sessions that a claim waits for. Returns an error if the target is one of them.
    fn follow(&mut self, want: &Want<'_>, from: Option<usize>) -> Result<(), Rejection> {
        for lease_id in self.in_the_way(want) {
            let Some(lease) = self.machine.table.leases.get(&lease_id) else { continue };
            let heir = self.heir.filter(|(given, _)| *given == lease_id);
            let holder =
                if heir.is_some() { Some(self.target) } else { self.machine.party_of(lease) };
            let Some(party) = holder else { continue };
            // A session's own place in the queue does not block it: that claim may be granted and
            // released first.
            if party == want.party && lease.token().is_none() {
                continue;
            }
            let step = CycleStep {
                owner: want.owner.clone(),
                waits_for: want.name.clone(),
                held_by: heir.map_or(&lease.owner, |(_, owner)| owner).clone(),
            };
            if party == self.target {
                return Err(Rejection::Deadlock(self.circle(step, from)));
            }
            if self.seen.insert(party) {
                self.visits.push(Visit { party, step, from });
            }
        }
        Ok(())
    }

    /// The leases that have to end before the claim can be granted: holders in token order, then
    /// waiters in queue order. Empty once the search has reached its limit.
    fn in_the_way(&mut self, want: &Want<'_>) -> Vec<LeaseId> {
        let table = &self.machine.table;
        let Some(lock) = want.lock.and_then(|place| table.locks.at(place)) else {
            return Vec::new();
        };
        let earlier =
            lock.queue.iter().take_while(|(ticket, _)| want.ticket.is_none_or(|t| *ticket < t));
        let ahead: Vec<LeaseId> =
            earlier.map(|(_, lease_id)| lease_id).take(self.edges_left.saturating_add(1)).collect();
        let visited = ahead.len().saturating_add(lock.holders.len());
        if visited > self.edges_left {
            self.edges_left = 0;
            return Vec::new();
        }
        self.edges_left = self.edges_left.saturating_sub(visited);
        if let Party::Holder(id) = want.party {
            let is_own =
                |it: &LeaseId| table.leases.get(it).is_some_and(|it| it.holder() == Some(id));
            if self.machine.grant_of(id, want.name).is_some() || ahead.iter().any(is_own) {
                return Vec::new();
            }
        }
        let mut behind =
            Behind { limit: lock.permit_limit().unwrap_or(0), ..Behind::default() }.and(want.mode);
        let mut waiters = Vec::new();
        for lease_id in ahead.into_iter().rev() {
            let Some(lease) = table.leases.get(&lease_id) else { continue };
            if lease.together().is_some() || behind.must_see_go(lease.mode) {
                waiters.push(lease_id);
            }
            behind = behind.and(lease.mode);
        }
        let must_go =
            |id: &LeaseId| table.leases.get(id).is_some_and(|lease| behind.must_see_go(lease.mode));
        let holders = table.holders(lock).map(|(_, lease_id)| lease_id).filter(must_go);
        holders.chain(waiters.into_iter().rev()).collect()
    }

    /// The steps of the cycle, from the session that asked to `last`.
    fn circle(&self, last: CycleStep, from: Option<usize>) -> Vec<CycleStep> {
        let mut steps = alloc::vec![last];
        let mut at = from;
        while let Some(visit) = at.and_then(|at| self.visits.get(at)) {
            steps.push(visit.step.clone());
            at = visit.from;
        }
        steps.reverse();
        steps
    }
}
