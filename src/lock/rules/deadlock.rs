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
//! waits block only its persistent leases. A command with an inherited name is ignored, like an
//! anonymous one.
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
use crate::must_exist::MustExist;
use crate::state::lease::{Lease, LeaseState};
use crate::state::named_holder_table::NamedHolder;
use crate::types::command::named::HolderId;
use crate::types::command::{Acquire, Claim, LeaseLifetime, Mode};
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
    has_exclusive: bool,
    has_shared: bool,
    permits_max: u32,
    /// The permit limit of the lock.
    limit: u32,
}

impl QueuedModes {
    fn add(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => self.has_exclusive = true,
            Mode::Shared => self.has_shared = true,
            Mode::Permits(permits) => self.permits_max = self.permits_max.max(permits.count()),
        }
    }

    /// Whether a lease with this mode has to end before all of these claims can be granted.
    fn is_blocked_by(self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => true,
            Mode::Shared => self.has_exclusive || self.permits_max > 0,
            Mode::Permits(permits) => {
                let other_permits = self.limit.saturating_sub(permits.count());
                self.has_exclusive || self.has_shared || self.permits_max > other_permits
            }
        }
    }
}

/// An outgoing edge of the wait-for graph: a claim that is waiting or is about to be queued.
struct WaitForEdge<'a> {
    owner: &'a Owner,
    node: WaitForNode<'a>,
    name: &'a LockName,
    /// The slot of the lock, if the lock exists.
    lock: Option<SlotId>,
    mode: Mode,
    /// The ticket of the claim; `None` for a new claim at the end of the queue.
    ticket: Option<u64>,
}

/// A node reached by the search, with the edge that led to it and the index of its predecessor.
struct Visit<'a> {
    node: WaitForNode<'a>,
    step: CycleStep,
    predecessor: Option<usize>,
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
    /// Rejects a request if queueing it would close a cycle in the wait-for graph.
    pub(crate) fn check_no_deadlock(&self, request: &Acquire) -> Result<(), Rejection> {
        // The nodes are sessions and named holders. A command that only inherited its holder's name
        // from the environment is independent of the others, and counts as anonymous.
        let target = if let LeaseLifetime::Session(session_id) = request.lifetime {
            WaitForNode::Session(session_id)
        } else if let Some(holder) = request.holder()
            && !request.is_inherited()
        {
            WaitForNode::Holder(&holder.id)
        } else {
            // The other leases of this client are unknown, so it is no node of the graph.
            return Ok(());
        };

        let claims = request.claims();
        if !self.may_be_waited_for(target, claims) {
            return Ok(());
        }

        // The search evaluates permits against the current limit, so it does not apply to a request
        // that changes the limit.
        if claims.iter().any(|claim| self.lock_of(claim, None).other_limit(claim.mode).is_some()) {
            return Ok(());
        }

        // The rank orders a queue, and the ticket is the place that a claim would get in it. A
        // request without options has the lowest rank, so all waiters are ahead of it.
        let rank = if request.options().is_some() { Some(self.rank(request)) } else { None };
        let edges = claims.iter().map(|claim| {
            let lock_slot = self.locks().find(&claim.name);
            let ticket =
                rank.map(|rank| self.lock_of(claim, lock_slot).queue.next_ticket(Some(rank)));
            WaitForEdge {
                // The search does not use the owner. It only labels the cycle in a rejection.
                owner: &request.owner,
                node: target,
                name: &claim.name,
                lock: lock_slot,
                mode: claim.mode,
                ticket,
            }
        });

        let handed_over_lease = None;
        CycleSearch::new(self, target, handed_over_lease).run(edges)
    }

    /// Rejects a hand-over after which the new holder would wait for itself.
    pub(crate) fn check_no_deadlock_after_hand_over(
        &self,
        lease_id: LeaseId,
        node: WaitForNode<'_>,
        owner: &Owner,
    ) -> Result<(), Rejection> {
        let received_lock = self.live_lease(lease_id).map(|lease| lease.lock);
        let edges = self.edges_of(node).filter(|edge| match node {
            WaitForNode::Session(_) => true,
            // The waiters of a named holder will join the grant that it receives.
            WaitForNode::Holder(_) => edge.lock != received_lock,
        });
        CycleSearch::new(self, node, Some((lease_id, owner))).run(edges)
    }

    /// Whether a lease of this node may block another claim, including those in `claims`. If not,
    /// no cycle can lead back to the node.
    fn may_be_waited_for(&self, node: WaitForNode<'_>, claims: &[Claim]) -> bool {
        for lease_id in self.leases_of(node) {
            let Some(lease) = self.live_lease(lease_id) else { continue };
            let Some(lock) = self.locks().at(lease.lock).must_exist() else { continue };

            let own_queue_entries = usize::from(lease.token().is_none());
            let has_other_waiters = lock.queue.len() > own_queue_entries;
            if has_other_waiters || claims.iter().any(|claim| claim.name == lease.name) {
                return true;
            }
        }
        false
    }

    /// Returns the node whose waits prevent this lease from ending, if there is one.
    fn node_of<'a>(&'a self, lease: &'a Lease) -> Option<WaitForNode<'a>> {
        if let Some(session_id) = lease.session_id() {
            return Some(WaitForNode::Session(session_id));
        }

        // A command ends and releases its lock even while other commands of its holder wait.
        let is_command = lease.is_command_scoped() && self.persistent_lease_beside(lease).is_none();
        if self.rules().has_independent_commands() && is_command {
            return None;
        }
        lease.holder().map(WaitForNode::Holder)
    }

    /// Returns the held and waiting leases of a node. A named holder that the request is about to
    /// create has none.
    fn leases_of(&self, node: WaitForNode<'_>) -> impl Iterator<Item = LeaseId> + use<'_> {
        let (session, holder) = match node {
            WaitForNode::Session(session_id) => (self.sessions().open.get(&session_id), None),
            WaitForNode::Holder(id) => (None, self.named_holders().get(id)),
        };
        let of_session = session.into_iter().flat_map(|opened| opened.leases.iter().copied());
        of_session.chain(holder.into_iter().flat_map(NamedHolder::leases))
    }

    fn lease_count(&self, node: WaitForNode<'_>) -> usize {
        match node {
            WaitForNode::Session(session_id) => self.session_lease_count(session_id),
            WaitForNode::Holder(id) => self.named_holders().get(id).map_or(0, NamedHolder::len),
        }
    }

    /// Returns the waiting claims of a session in lease id order, or those of a named holder in
    /// lock name order.
    fn edges_of<'a>(&'a self, node: WaitForNode<'a>) -> impl Iterator<Item = WaitForEdge<'a>> {
        self.leases_of(node).filter_map(move |lease_id| {
            let lease = self.live_lease(lease_id)?;
            let LeaseState::Waiting(waiting) = &lease.state else { return None };

            // An any-of request does not depend on any single lock, and a command with an inherited
            // name is treated as anonymous.
            if lease.is_any() || lease.is_inherited() {
                return None;
            }
            Some(WaitForEdge {
                owner: &lease.owner,
                node,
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
        let mut bound = machine.limits().deadlock_search_max;
        if machine.rules().bounds_work() {
            bound = bound.min(DEADLOCK_SEARCH_MAX_AT_LEVEL_5);
        }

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

    /// Searches the wait-for graph breadth-first from the edges of the target, which is the session
    /// or named holder to check. Returns `Deadlock` if they lead back to the target.
    fn run<'w>(mut self, edges: impl Iterator<Item = WaitForEdge<'w>>) -> Result<(), Rejection> {
        // These edges start at the target, so they have no predecessor in `visits`.
        for edge in edges {
            self.follow(&edge, None)?;
        }

        // `visits` is also the work queue: `follow` appends the nodes that it reaches.
        let machine = self.machine;
        let mut index = 0_usize;
        while let Some(node) = self.visits.get(index).map(|visit| visit.node) {
            // Detection is best-effort: at its limit, the search lets the request wait.
            let lease_count = machine.lease_count(node);
            if self.edges_left == 0 || lease_count > self.leases_left {
                break;
            }
            self.leases_left = self.leases_left.saturating_sub(lease_count);

            for edge in machine.edges_of(node) {
                self.follow(&edge, Some(index))?;
            }
            index = index.saturating_add(1);
        }
        Ok(())
    }

    /// Visits the nodes that a claim waits for. Returns `Deadlock` if the target, at which the
    /// search began, is among them. `predecessor` is the index in `visits` of the claim's node.
    fn follow(
        &mut self,
        edge: &WaitForEdge<'_>,
        predecessor: Option<usize>,
    ) -> Result<(), Rejection> {
        for lease_id in self.blocking_leases(edge) {
            let Some(lease) = self.machine.live_lease(lease_id) else { continue };

            let (node, owner) = match self.heir {
                Some((handed_over, owner)) if handed_over == lease_id => (Some(self.target), owner),
                Some(_) | None => (self.machine.node_of(lease), &lease.owner),
            };
            // A lease outside the graph, such as an anonymous one, ends regardless of any wait, so
            // no cycle passes through it.
            let Some(node) = node else { continue };
            // A session is not blocked by its own queue entry: that claim may be granted and
            // released first.
            if node == edge.node && lease.token().is_none() {
                continue;
            }

            let step = CycleStep {
                owner: edge.owner.clone(),
                waits_for: edge.name.clone(),
                held_by: owner.clone(),
            };
            if node == self.target {
                return Err(Rejection::Deadlock(self.cycle(step, predecessor)));
            }
            if self.seen.insert(node) {
                self.visits.push(Visit { node, step, predecessor });
            }
        }
        Ok(())
    }

    /// Returns the leases that must end before the claim can be granted: holders in token order,
    /// then waiters in queue order. Returns nothing once the search has reached its limit, so that
    /// a cycle may be missed but is never invented.
    fn blocking_leases(&mut self, edge: &WaitForEdge<'_>) -> Vec<LeaseId> {
        let machine = self.machine;
        // A lock that is not in the table is free.
        let Some(lock_slot) = edge.lock else { return Vec::new() };
        let Some(lock) = machine.locks().at(lock_slot).must_exist() else { return Vec::new() };

        // Take one waiter more than the limit allows, to detect that it is exceeded.
        let ahead: Vec<LeaseId> = lock
            .queue
            .iter()
            .take_while(|(ticket, _)| edge.ticket.is_none_or(|own_ticket| *ticket < own_ticket))
            .map(|(_, lease_id)| lease_id)
            .take(self.edges_left.saturating_add(1))
            .collect();
        let cost = ahead.len().saturating_add(lock.holders.len());
        if cost > self.edges_left {
            self.edges_left = 0;
            return Vec::new();
        }
        self.edges_left = self.edges_left.saturating_sub(cost);

        // A claim of a named holder joins the grant that the holder has or gets first.
        if let WaitForNode::Holder(id) = edge.node {
            let mut waiters = ahead.iter().filter_map(|lease_id| machine.live_lease(*lease_id));
            if machine.grant_of(id, edge.name).is_some()
                || waiters.any(|waiter| waiter.holder() == Some(id))
            {
                return Vec::new();
            }
        }

        // Walk towards the front of the queue. The claim cannot overtake a waiter, so whatever
        // blocks that waiter blocks the claim too.
        let limit = lock.permit_limit().unwrap_or(0);
        let mut behind = QueuedModes { limit, ..QueuedModes::default() };
        behind.add(edge.mode);
        let mut blocking_waiters = Vec::new();
        for lease_id in ahead.into_iter().rev() {
            let Some(lease) = machine.live_lease(lease_id) else { continue };
            // A multi-lock waiter blocks in any mode, because it may be waiting for another lock.
            if lease.membership().is_some() || behind.is_blocked_by(lease.mode) {
                blocking_waiters.push(lease_id);
            }
            behind.add(lease.mode);
        }

        let mut blocking = Vec::new();
        for (_, lease_id) in machine.table().holders(lock) {
            if machine.live_lease(lease_id).is_some_and(|lease| behind.is_blocked_by(lease.mode)) {
                blocking.push(lease_id);
            }
        }
        blocking.extend(blocking_waiters.into_iter().rev());
        blocking
    }

    /// Returns the edges of the cycle, from the requesting node to `last`.
    fn cycle(&self, last: CycleStep, mut predecessor: Option<usize>) -> Vec<CycleStep> {
        let mut steps = alloc::vec![last];
        while let Some(index) = predecessor
            && let Some(visit) = self.visits.get(index).must_exist()
        {
            steps.push(visit.step.clone());
            predecessor = visit.predecessor;
        }
        steps.reverse();
        steps
    }
}
