//! Read-only queries of the reference model. They return the same types as the state machine,
//! computed by scanning.

use oarlock_core::command::LeaseLifetime;
use oarlock_core::ids::{LeaseId, LockName, SessionId, Token};
use oarlock_core::outcome::{
    Contention, EndReason, Grant, HOLDERS_SHOWN_MAX, Holder, LeaseEnd, Rejection, SessionInfo,
};
use oarlock_core::query::{LeaseView, LockView, SessionView, Totals, WaiterView};
use oarlock_core::time::LeaseTime;

use super::{LockRequest, ReferenceModel, Session};

impl ReferenceModel {
    fn session_of(&self, request: &LockRequest) -> Option<&Session> {
        let id = request.session_id()?;
        self.sessions.iter().find(|open| open.params.session_id == id)
    }

    pub(super) fn effective_deadline(&self, request: &LockRequest) -> Option<LeaseTime> {
        let session = self.session_of(request).map(|open| open.deadline);
        request.deadline().into_iter().chain(session).min()
    }

    pub(super) fn find(&self, id: LeaseId) -> Option<&LockRequest> {
        self.requests.iter().find(|request| request.params.lease_id == id)
    }

    pub(super) fn grant(&self, id: LeaseId) -> Option<Grant> {
        let request = self.find(id)?;
        let holding = request.holding()?;
        let ttl = match request.params.term {
            LeaseLifetime::Ttl(ttl) => Some(ttl.ms()),
            LeaseLifetime::Forever => request.written.as_ref().and_then(|written| written.ttl_ms),
            LeaseLifetime::Session(_) => self.session_of(request).map(|open| open.params.ttl.ms()),
        };
        Some(Grant {
            lease_id: id,
            name: request.params.name.clone(),
            mode: request.params.mode,
            owner: request.params.owner.clone(),
            token: holding.token,
            session_id: request.session_id(),
            ttl_ms: ttl,
            granted_at: holding.granted_at,
            waited_ms: holding.granted_at.ms_since(request.requested_at),
            deadline: self.effective_deadline(request),
            metadata: request.params.metadata.clone(),
        })
    }

    pub(super) fn holders(&self, name: &LockName, max: usize) -> Vec<Holder> {
        let mut holders: Vec<Holder> = self
            .holders_of(name)
            .map(|request| {
                let holding = request.holding().expect("a holder");
                let session = self.session_of(request).map(|open| open.renewed_at);
                Holder {
                    owner: request.params.owner.clone(),
                    mode: request.params.mode,
                    token: holding.token,
                    granted_at: holding.granted_at,
                    since_wall_ms: holding.wall_ms,
                    renewed_at: session.into_iter().chain([holding.renewed_at]).max().expect("one"),
                    deadline: self.effective_deadline(request),
                    metadata: request.params.metadata.clone(),
                    in_session: request.session_id().is_some(),
                }
            })
            .collect();
        holders.sort_by_key(|holder| holder.token);
        holders.truncate(max);
        holders
    }

    pub(super) fn contention(&self, name: &LockName) -> Contention {
        Contention {
            name: name.clone(),
            holders: self.holders(name, HOLDERS_SHOWN_MAX),
            holder_count: self.holders_of(name).count() as u64,
            queue_length: self.queue_of(name).count() as u64,
            closed_until: self.fact(name).and_then(|fact| fact.closed_until),
        }
    }

    pub(super) fn position(&self, id: LeaseId) -> u64 {
        let request = self.find(id).expect("a waiter");
        let line = self.visible_queue(&request.params.name).into_iter();
        line.take_while(|request| request.params.lease_id != id).count() as u64 + 1
    }

    pub(super) fn ended(&self, id: LeaseId) -> Option<&LeaseEnd> {
        self.tombstones()
            .filter_map(|tombstone| tombstone.lease.as_ref())
            .find(|ended| ended.lease_id == id)
    }

    fn session_end(&self, id: SessionId) -> Option<EndReason> {
        let mut ends = self.tombstones().filter_map(|tombstone| tombstone.session);
        ends.find(|(ended, _)| *ended == id).map(|(_, how)| how)
    }

    pub(super) fn session_gone(&self, id: SessionId) -> Rejection {
        match self.session_end(id) {
            Some(how) => Rejection::SessionGone { how },
            None => Rejection::SessionUnknown,
        }
    }

    pub(super) fn session_info(&self, id: SessionId) -> Option<SessionInfo> {
        let open = self.sessions.iter().find(|open| open.params.session_id == id)?;
        Some(SessionInfo {
            session_id: id,
            owner: open.params.owner.clone(),
            ttl_ms: open.params.ttl.ms(),
            deadline: open.deadline,
            lease_count: self.leases_of(id).len() as u64,
            metadata: open.params.metadata.clone(),
        })
    }

    pub(crate) fn lock(&self, name: &LockName, holders_max: usize, waiters_max: usize) -> LockView {
        let fact = self.facts.iter().find(|fact| fact.name == *name);
        let waiters = self.visible_queue(name).into_iter().enumerate().take(waiters_max);
        LockView {
            name: name.clone(),
            holders: self.holders(name, holders_max),
            holder_count: self.holders_of(name).count() as u64,
            waiters: waiters
                .map(|(index, request)| WaiterView {
                    owner: request.params.owner.clone(),
                    mode: request.params.mode,
                    position: index as u64 + 1,
                    waiting_ms: self.clock.ms_since(request.requested_at),
                    attached: !self.detached(request.params.lease_id),
                    metadata: request.params.metadata.clone(),
                })
                .collect(),
            queue_length: self.queue_of(name).count() as u64,
            last_token: fact.and_then(|fact| fact.last_token),
            token_ceiling: Token(self.token),
            revision: fact.map(|fact| fact.revision),
            now: self.clock,
            closed_until: fact.and_then(|fact| fact.closed_until),
            value: fact.and_then(|fact| fact.value.clone()).map(Box::new),
        }
    }

    pub(crate) fn lease(&self, id: LeaseId) -> LeaseView {
        if let Some(grant) = self.grant(id) {
            return LeaseView::Held(grant);
        }
        match (self.find(id), self.ended(id)) {
            (Some(request), _) => LeaseView::Waiting {
                name: request.params.name.clone(),
                owner: request.params.owner.clone(),
                mode: request.params.mode,
                position: self.position(id),
                waiting_ms: self.clock.ms_since(request.requested_at),
            },
            (None, Some(ended)) => LeaseView::Ended(ended.clone()),
            (None, None) => LeaseView::Unknown,
        }
    }

    pub(crate) fn session(&self, id: SessionId) -> SessionView {
        match (self.session_info(id), self.session_end(id)) {
            (Some(info), _) => SessionView::Open(info),
            (None, Some(how)) => SessionView::Ended { how },
            (None, None) => SessionView::Unknown,
        }
    }

    /// Returns the current holder that has this token.
    pub(crate) fn fence(&self, name: &LockName, token: Token) -> Option<Holder> {
        self.holders(name, usize::MAX).into_iter().find(|holder| holder.token == token)
    }

    pub(crate) fn totals(&self) -> Totals {
        let held = self.requests.iter().filter(|request| request.holding().is_some()).count();
        Totals {
            locks: self.facts.iter().filter(|fact| fact.name.frozen().is_none()).count() as u64,
            leases_held: held as u64,
            leases_waiting: (self.requests.len() - held) as u64,
            sessions: self.sessions.len() as u64,
            answers: self.kept_count() as u64,
        }
    }

    pub(crate) fn next_due(&self) -> Option<LeaseTime> {
        let ends = self.all_due().into_iter().map(|(deadline, _)| deadline);
        let deferred = self.deferred.iter().map(|(since, _)| *since);
        ends.chain(deferred).chain(self.thaws.iter().map(|thaw| thaw.since)).min()
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.next_due().is_some() || self.tombstones().next().is_some()
    }
}
