//! Deadlock detection in the reference model: a breadth-first search over sessions, which
//! recomputes for each pair of leases whether one blocks the other.

use oarlock_core::command::{Acquire, LeaseLifetime, Mode};
use oarlock_core::ids::{LeaseId, LockName, Owner, SessionId};
use oarlock_core::outcome::CycleStep;

use super::{LockRequest, ReferenceModel};

/// Returns whether a holder in mode `there` blocks a request in mode `wanted`, even if all other
/// holders release.
fn excludes(there: Mode, wanted: Mode, limit: Option<u64>) -> bool {
    match (there, wanted) {
        (Mode::Shared, Mode::Shared) => false,
        (Mode::Permits(there), Mode::Permits(wanted)) => {
            limit < Some(u64::from(there.count() + wanted.count()))
        }
        _ => true,
    }
}

/// A session that the search has reached, and the path to it.
struct Visit {
    session: SessionId,
    path: Vec<CycleStep>,
}

/// A session's wait for one lock.
struct WaitEdge {
    session: SessionId,
    owner: Owner,
    name: LockName,
    mode: Mode,
    /// The lease, if the request is already queued.
    request: Option<LeaseId>,
    /// The queue rank of a request that is not queued yet.
    rank: Option<u8>,
}

impl ReferenceModel {
    pub(super) fn cycle(&self, claims: &[Acquire], rank: Option<u8>) -> Option<Vec<CycleStep>> {
        let LeaseLifetime::Session(session) = claims[0].term else { return None };
        if claims.iter().any(|request| self.conflicting_limit(request).is_some()) {
            return None;
        }
        let edges = claims.iter().map(|request| WaitEdge {
            session,
            owner: request.owner.clone(),
            name: request.name.clone(),
            mode: request.mode,
            request: None,
            rank,
        });
        self.walk(session, edges.collect(), None)
    }

    pub(super) fn cycle_after_handover(
        &self,
        lease: LeaseId,
        successor: SessionId,
        owner: &Owner,
    ) -> Option<Vec<CycleStep>> {
        self.walk(successor, self.edges(successor), Some((lease, successor, owner)))
    }

    fn edges(&self, session: SessionId) -> Vec<WaitEdge> {
        let mut waiting: Vec<&LockRequest> = self
            .requests
            .iter()
            .filter(|request| request.session_id() == Some(session) && request.holding().is_none())
            .filter(|request| !request.terms.is_any)
            .collect();
        waiting.sort_by_key(|request| request.params.lease_id);
        let edge = |request: &LockRequest| WaitEdge {
            session,
            owner: request.params.owner.clone(),
            name: request.params.name.clone(),
            mode: request.params.mode,
            request: Some(request.params.lease_id),
            rank: None,
        };
        waiting.into_iter().map(edge).collect()
    }

    fn walk(
        &self,
        target: SessionId,
        first: Vec<WaitEdge>,
        successor: Option<(LeaseId, SessionId, &Owner)>,
    ) -> Option<Vec<CycleStep>> {
        let mut visits: Vec<Visit> = Vec::new();
        let mut next = 0;
        let mut edges = first;
        let mut path: Vec<CycleStep> = Vec::new();
        loop {
            for edge in &edges {
                for there in self.blockers(edge) {
                    let successor =
                        successor.filter(|(lease, _, _)| *lease == there.params.lease_id);
                    let session =
                        successor.map_or(there.session_id(), |(_, session, _)| Some(session));
                    let Some(session) = session else { continue };
                    if session == edge.session && there.holding().is_none() {
                        continue;
                    }
                    let mut path = path.clone();
                    path.push(CycleStep {
                        owner: edge.owner.clone(),
                        waits_for: edge.name.clone(),
                        held_by: successor
                            .map_or(&there.params.owner, |(_, _, owner)| owner)
                            .clone(),
                    });
                    if session == target {
                        return Some(path);
                    }
                    if visits.iter().all(|visit| visit.session != session) {
                        visits.push(Visit { session, path });
                    }
                }
            }
            let visit = visits.get(next)?;
            next += 1;
            path.clone_from(&visit.path);
            edges = self.edges(visit.session);
        }
    }

    /// Returns the leases that block a request: holders in token order, then waiters in queue
    /// order.
    fn blockers<'a>(&'a self, edge: &'a WaitEdge) -> Vec<&'a LockRequest> {
        let queue: Vec<&LockRequest> = self
            .queue_of(&edge.name)
            .take_while(|request| Some(request.params.lease_id) != edge.request)
            .take_while(|request| edge.rank.is_none_or(|rank| request.queue_key.0 <= rank))
            .collect();
        let mut holders: Vec<&LockRequest> = self.holders_of(&edge.name).collect();
        holders.sort_by_key(|request| request.holding().expect("a holder").token);
        let in_way = |there: &LockRequest, after: &[&LockRequest]| {
            let wanted = after.iter().map(|request| request.params.mode).chain([edge.mode]);
            wanted
                .into_iter()
                .any(|wanted| excludes(there.params.mode, wanted, self.permit_limit(&edge.name)))
        };
        let holders = holders.into_iter().filter(|there| in_way(there, &queue));
        let waiters = queue
            .iter()
            .enumerate()
            .filter(|(index, there)| !there.group.is_empty() || in_way(there, &queue[index + 1..]));
        holders.chain(waiters.map(|(_, there)| *there)).collect()
    }
}
