//! Deadlock detection: rejects a request that would close a cycle in the wait-for graph.
//!
//! Without it, sessions that wait for each other would all block until one of them times out.
//!
//! # The graph
//!
//! Nodes are sessions and named holders. A session waits for another session if one of its claims
//! cannot be granted until a lease of the other ends. That lease is either a holder that is
//! incompatible with the claim or with a waiter ahead of it, or a waiter ahead that is incompatible
//! with the claim or with a waiter between the two. A lease with permits counts only if the claim
//! would not fit even after all other leases had ended, so waits that merely converge do not form a
//! cycle. A multi-lock request blocks all claims behind it.
//!
//! A named holder waits for a lock only with its first queue entry, and not at all if it holds the
//! lock, because its other claims join that grant. Its commands are independent processes, so its
//! waits block only its kept leases. A command with an inherited name is ignored, like an anonymous
//! one.
//!
//! # The search
//!
//! The search is breadth-first, so it reports a shortest cycle. It is skipped if no claim can be
//! waiting for the session, so the common case only scans the session's own leases.
//!
//! Detection is best-effort. In these cases the request is queued, and a cycle lasts until a wait
//! times out:
//!
//! - The search exceeds its limit on visited queue entries and holders, or on the leases of the
//!   sessions that it reaches.
//! - A lease has no session. The cluster cannot tell which such leases belong to one client.
//! - The cycle passes through a waiter that the new claim overtakes by priority.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::state::lease::{Lease, LeaseState};
use crate::state::named_holder_table::NamedHolder;
use crate::types::command::named::HolderId;
use crate::types::command::{Acquire, Claim, LeaseLifetime, Mode};
use crate::types::feature_level::{LEVEL_OF_BOUNDED_STEPS, LEVEL_OF_INDEPENDENT_COMMANDS};
use crate::types::ids::{LeaseId, LockName, Owner, SessionId};
use crate::types::limits::DEADLOCK_SEARCH_MAX_AT_LEVEL_5;
use crate::types::outcome::{CycleStep, Rejection};

/// A node of the wait-for graph: a client whose leases are known to belong together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitForNode<'a> {
    Session(SessionId),
    Holder(&'a HolderId),
}

/// The combined lock modes of a claim and of the waiters between it and an earlier queue position.
#[derive(Clone, Copy, Default)]
struct QueuedModes {
    exclusive: bool,
    shared: bool,
    permits_max: u32,
    /// The permit limit of the lock.
    limit: u32,
}

impl QueuedModes {
    fn and(mut self, mode: Mode) -> Self {
        match mode {
            Mode::Exclusive => self.exclusive = true,
            Mode::Shared => self.shared = true,
            Mode::Permits(permits) => self.permits_max = self.permits_max.max(permits.count()),
        }
        self
    }

    /// Whether a lease with this mode has to end before all of these claims can be granted.
    fn is_blocked_by(self, mode: Mode) -> bool {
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

/// An outgoing edge of the wait-for graph: a claim that is waiting or is about to be queued.
struct WaitForEdge<'a> {
    owner: &'a Owner,
    graph_node: WaitForNode<'a>,
    name: &'a LockName,
    /// The slot of the lock, if the lock exists.
    lock: Option<SlotId>,
    mode: Mode,
    /// The ticket of the claim; `None` for a new claim at the end of the queue.
    ticket: Option<u64>,
}

/// A node reached by the search, with the edge that led to it and the index of its predecessor.
struct Visit<'a> {
    graph_node: WaitForNode<'a>,
    step: CycleStep,
    from: Option<usize>,
}

/// The state of one bounded search of the wait-for graph. The state machine runs it to reject a
/// request that would deadlock sessions or named holders, which is the case if the search reaches
/// `target`.
struct CycleSearch<'a> {
    machine: &'a Machine,
    target: WaitForNode<'a>,
    /// A lease that is about to be handed over to the target, and its new owner.
    heir: Option<(LeaseId, &'a Owner)>,
    visits: Vec<Visit<'a>>,
    seen: BTreeSet<WaitForNode<'a>>,
    edges_left: usize,
    leases_left: usize,
}

impl Machine {
    /// Rejects a request if queueing it would close a cycle.
    pub(crate) fn check_no_deadlock(&self, request: &Acquire) -> Result<(), Rejection> {
        let target = match (request.lifetime, request.holder()) {
            (LeaseLifetime::Session(session_id), _) => WaitForNode::Session(session_id),
            (_, Some(holder)) if !request.is_inherited() => WaitForNode::Holder(&holder.id),
            (LeaseLifetime::Ttl(_) | LeaseLifetime::Forever, _) => return Ok(()),
        };
        let claims = request.claims();
        // The search evaluates permits against the current limit, so it does not apply to a request
        // that changes the limit.
        let sets_limit =
            |claim: &Claim| self.lock_of(claim, None).other_limit(claim.mode).is_some();
        if !self.may_be_waited_for(target, claims) || claims.iter().any(sets_limit) {
            return Ok(());
        }
        let rank = request.options().is_some().then(|| self.rank(request));
        let wait_edges = claims.iter().map(|claim| {
            let lock = self.table.locks.find(&claim.name);
            let queue = lock.and_then(|lock| self.table.locks.at(lock)).map(|lock| &lock.queue);
            WaitForEdge {
                owner: &request.owner,
                graph_node: target,
                name: &claim.name,
                lock,
                mode: claim.mode,
                ticket: rank.and_then(|rank| Some(queue?.next_ticket(Some(rank)))),
            }
        });
        CycleSearch::new(self, target, None).run(wait_edges)
    }

    /// Rejects a hand-over after which the new holder would wait for itself.
    pub(crate) fn check_no_deadlock_after_hand_over(
        &self,
        lease_id: LeaseId,
        graph_node: WaitForNode<'_>,
        owner: &Owner,
    ) -> Result<(), Rejection> {
        // The waiters of a named holder will join the grant that it receives.
        let given = self.table.leases.get(&lease_id).map(|lease| lease.lock);
        let is_session = matches!(graph_node, WaitForNode::Session(_));
        let wait_edges =
            self.edges_of(graph_node).filter(|wait_edge| is_session || wait_edge.lock != given);
        CycleSearch::new(self, graph_node, Some((lease_id, owner))).run(wait_edges)
    }

    /// Whether a lease of this node may block another claim, including those in `claims`. If not,
    /// no cycle can lead back to the node.
    fn may_be_waited_for(&self, graph_node: WaitForNode<'_>, claims: &[Claim]) -> bool {
        self.leases_of(graph_node).any(|lease_id| {
            let Some(lease) = self.table.leases.get(&lease_id) else { return false };
            let waiters = self.table.locks.at(lease.lock).map_or(0, |lock| lock.queue.len());
            let itself = usize::from(lease.token().is_none());
            waiters > itself || claims.iter().any(|claim| claim.name == lease.name)
        })
    }

    /// Returns the node whose waits prevent this lease from ending.
    fn node_of<'a>(&'a self, lease: &'a Lease) -> Option<WaitForNode<'a>> {
        let is_independent =
            self.level >= LEVEL_OF_INDEPENDENT_COMMANDS && self.visible_lease(lease).is_inside();
        let holder = if is_independent { None } else { lease.holder() };
        lease.session_id().map(WaitForNode::Session).or_else(|| holder.map(WaitForNode::Holder))
    }

    fn leases_of(&self, graph_node: WaitForNode<'_>) -> impl Iterator<Item = LeaseId> + use<'_> {
        let (session, holder) = match graph_node {
            WaitForNode::Session(session_id) => (self.sessions.open.get(&session_id), None),
            WaitForNode::Holder(id) => (None, self.table.named.get(id)),
        };
        let of_session = session.into_iter().flat_map(|opened| opened.leases.iter().copied());
        of_session.chain(holder.into_iter().flat_map(NamedHolder::leases))
    }

    fn lease_count(&self, graph_node: WaitForNode<'_>) -> usize {
        match graph_node {
            WaitForNode::Session(session_id) => self.session_lease_count(session_id),
            WaitForNode::Holder(id) => self.table.named.get(id).map_or(0, NamedHolder::len),
        }
    }

    /// Returns the waiting claims of a session in lease id order, or those of a named holder in
    /// lock name order.
    fn edges_of<'a>(
        &'a self,
        graph_node: WaitForNode<'a>,
    ) -> impl Iterator<Item = WaitForEdge<'a>> {
        self.leases_of(graph_node).filter_map(move |lease_id| {
            let lease = self.table.leases.get(&lease_id)?;
            let LeaseState::Waiting(waiting) = &lease.state else { return None };
            // An any-of request does not depend on any single lock.
            if lease.is_any() || lease.is_inherited() {
                return None;
            }
            Some(WaitForEdge {
                owner: &lease.owner,
                graph_node,
                name: &lease.name,
                lock: Some(lease.lock),
                mode: lease.mode,
                ticket: Some(waiting.ticket),
            })
        })
    }
}

impl<'a> CycleSearch<'a> {
    fn new(
        machine: &'a Machine,
        target: WaitForNode<'a>,
        heir: Option<(LeaseId, &'a Owner)>,
    ) -> Self {
        let bound = machine.limits.deadlock_search_max;
        let is_bounded = machine.level() >= LEVEL_OF_BOUNDED_STEPS;
        let bound = if is_bounded { bound.min(DEADLOCK_SEARCH_MAX_AT_LEVEL_5) } else { bound };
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

    fn run<'w>(
        mut self,
        wait_edges: impl Iterator<Item = WaitForEdge<'w>>,
    ) -> Result<(), Rejection> {
        for wait_edge in wait_edges {
            self.follow(&wait_edge, None)?;
        }
        let mut next = 0_usize;
        while let Some(visit) = self.visits.get(next) {
            let machine = self.machine;
            let leases = machine.lease_count(visit.graph_node);
            if self.edges_left == 0 || leases > self.leases_left {
                break;
            }
            self.leases_left = self.leases_left.saturating_sub(leases);
            for wait_edge in machine.edges_of(visit.graph_node) {
                self.follow(&wait_edge, Some(next))?;
            }
            next = next.saturating_add(1);
        }
        Ok(())
    }

    /// Visits the nodes that a claim waits for. Returns `Deadlock` if the target is among them.
    fn follow(
        &mut self,
        wait_edge: &WaitForEdge<'_>,
        from: Option<usize>,
    ) -> Result<(), Rejection> {
        for lease_id in self.blocking_leases(wait_edge) {
            let Some(lease) = self.machine.table.leases.get(&lease_id) else { continue };
            let heir = self.heir.filter(|(given, _)| *given == lease_id);
            let holder =
                if heir.is_some() { Some(self.target) } else { self.machine.node_of(lease) };
            let Some(graph_node) = holder else { continue };
            // A session is not blocked by its own queue entry: that claim may be granted and
            // released first.
            if graph_node == wait_edge.graph_node && lease.token().is_none() {
                continue;
            }
            let step = CycleStep {
                owner: wait_edge.owner.clone(),
                waits_for: wait_edge.name.clone(),
                held_by: heir.map_or(&lease.owner, |(_, owner)| owner).clone(),
            };
            if graph_node == self.target {
                return Err(Rejection::Deadlock(self.cycle(step, from)));
            }
            if self.seen.insert(graph_node) {
                self.visits.push(Visit { graph_node, step, from });
            }
        }
        Ok(())
    }

    /// Returns the leases that must end before the claim can be granted: holders in token order,
    /// then waiters in queue order. Returns nothing once the search has reached its limit.
    fn blocking_leases(&mut self, wait_edge: &WaitForEdge<'_>) -> Vec<LeaseId> {
        let table = &self.machine.table;
        let Some(lock) = wait_edge.lock.and_then(|slot_id| table.locks.at(slot_id)) else {
            return Vec::new();
        };
        let earlier = lock
            .queue
            .iter()
            .take_while(|(ticket, _)| wait_edge.ticket.is_none_or(|t| *ticket < t));
        let ahead: Vec<LeaseId> =
            earlier.map(|(_, lease_id)| lease_id).take(self.edges_left.saturating_add(1)).collect();
        let visited = ahead.len().saturating_add(lock.holders.len());
        if visited > self.edges_left {
            self.edges_left = 0;
            return Vec::new();
        }
        self.edges_left = self.edges_left.saturating_sub(visited);
        if let WaitForNode::Holder(id) = wait_edge.graph_node {
            let is_own =
                |it: &LeaseId| table.leases.get(it).is_some_and(|it| it.holder() == Some(id));
            if self.machine.grant_of(id, wait_edge.name).is_some() || ahead.iter().any(is_own) {
                return Vec::new();
            }
        }
        let mut behind =
            QueuedModes { limit: lock.permit_limit().unwrap_or(0), ..QueuedModes::default() }
                .and(wait_edge.mode);
        let mut waiters = Vec::new();
        for lease_id in ahead.into_iter().rev() {
            let Some(lease) = table.leases.get(&lease_id) else { continue };
            if lease.membership().is_some() || behind.is_blocked_by(lease.mode) {
                waiters.push(lease_id);
            }
            behind = behind.and(lease.mode);
        }
        let must_go = |id: &LeaseId| {
            table.leases.get(id).is_some_and(|lease| behind.is_blocked_by(lease.mode))
        };
        let holders = table.holders(lock).map(|(_, lease_id)| lease_id).filter(must_go);
        holders.chain(waiters.into_iter().rev()).collect()
    }

    /// Returns the edges of the cycle, from the requesting node to `last`.
    fn cycle(&self, last: CycleStep, from: Option<usize>) -> Vec<CycleStep> {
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
