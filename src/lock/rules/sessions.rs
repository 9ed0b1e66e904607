//! Sessions: one deadline for many leases.
//!
//! A lease of a session has no deadline of its own and ends with its session. A session ends
//! whole: first all its leases and places in queues, then the queues settle, so that none of them
//! is granted to the session that is ending.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::command::OpenSession;
use crate::deadlines::Due;
use crate::event::EventKind;
use crate::ids::{LeaseId, LockName, SessionId, Subject};
use crate::limits::count;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{EndReason, Outcome, Rejection, Ruling, SessionInfo};
use crate::requests::{Answer, RememberedEnd, session_fingerprint};
use crate::row_key::RowKey;
use crate::session_table::{OpenedSession, Session};
use crate::slab::Place;
use crate::usage::Counted;

impl Machine {
    pub(crate) fn open_session(&mut self, open: &OpenSession, step: &mut ApplyStep) -> Ruling {
        let fingerprint = session_fingerprint(open);
        let new = Subject::Session(open.session_id);
        if let Some(Subject::Session(first)) =
            self.made_before(open.request_id, new, fingerprint)?
        {
            return self.shown_session(first).map(Outcome::SessionOpened);
        }
        self.may_remember(open.request_id)?;
        self.sessions_have_room()?;
        let session = Session {
            owner: open.owner.clone(),
            metadata: open.metadata.clone(),
            ttl: open.ttl,
            request_id: open.request_id,
            fingerprint,
            opened_at: self.clock,
            renewed_at: self.clock,
            deadline: self.clock.plus_ms(open.ttl.ms()),
        };
        self.deadlines.add(session.deadline, Due::Session(open.session_id));
        self.memory.begin(open.request_id, new);
        let opened = OpenedSession { session, leases: BTreeSet::new() };
        self.sessions.open.insert(open.session_id, opened);
        self.changes.created(RowKey::Session(open.session_id));
        self.emit(EventKind::SessionOpened { session_id: open.session_id }, step);
        self.shown_session(open.session_id).map(Outcome::SessionOpened)
    }

    pub(crate) fn renew_session(&mut self, session_id: SessionId) -> Ruling {
        self.extend_session(session_id);
        self.shown_session(session_id).map(Outcome::SessionRenewed)
    }

    /// Moves the session's deadline, never to an earlier moment (P3).
    pub(crate) fn extend_session(&mut self, session_id: SessionId) {
        let Some(opened) = self.sessions.open.get_mut(&session_id) else { return };
        let session = &mut opened.session;
        let old_deadline = session.deadline;
        session.renewed_at = self.clock;
        session.deadline = old_deadline.max(self.clock.plus_ms(session.ttl.ms()));
        if session.deadline != old_deadline {
            self.deadlines.remove(old_deadline, Due::Session(session_id));
            self.deadlines.add(session.deadline, Due::Session(session_id));
        }
        self.changes.changed(RowKey::Session(session_id));
    }

    /// Ends a session. A repeat answers that it is closed.
    pub(crate) fn close_session(&mut self, session_id: SessionId, step: &mut ApplyStep) -> Ruling {
        if let Some(leases_ended) = self.end_session(session_id, EndReason::SessionClosed, step) {
            return Ok(Outcome::SessionClosed { session_id, leases_ended });
        }
        if self.memory.session_end(session_id) == Some(EndReason::SessionClosed) {
            return Ok(Outcome::SessionClosed { session_id, leases_ended: 0 });
        }
        Err(self.session_gone(session_id))
    }

    /// Ends a session with all its leases and returns how many they were; `None` if it is not open.
    pub(crate) fn end_session(
        &mut self,
        session_id: SessionId,
        how: EndReason,
        step: &mut ApplyStep,
    ) -> Option<u64> {
        let opened = self.sessions.open.remove(&session_id)?;
        self.deadlines.remove(opened.session.deadline, Due::Session(session_id));
        self.changes.deleted(RowKey::Session(session_id));
        self.discharge(&Counted::Session(session_id));
        // A loop of its own, because the processor fetches many leases from memory at once then.
        let lock = |id: &LeaseId| Some((*id, self.table.leases.get(id)?.lock));
        let locks: Vec<(LeaseId, Place)> = opened.leases.iter().filter_map(lock).collect();
        let mut left: BTreeMap<LockName, Place> = BTreeMap::new();
        for (lease_id, lock) in locks {
            let ended = self.end_lease(lease_id, how, None, step);
            left.extend(ended.map(|ended| (ended.name, lock)));
        }
        let answer = Answer {
            request_id: opened.session.request_id,
            fingerprint: opened.session.fingerprint,
            end: RememberedEnd::Session { session_id, how, ended_at: self.clock },
        };
        self.memory.remember(answer, &self.limits, &mut self.changes);
        self.emit(EventKind::SessionEnded { session_id }, step);
        step.room.reduce(opened.leases.len() / self.limits.ends_per_grant.max(1));
        // No place is reused before all are settled: nothing takes a new lock meanwhile.
        for (name, lock) in &left {
            self.settle_at(*lock, name, step);
        }
        Some(count(opened.leases.len()))
    }

    pub(crate) fn session_lease_count(&self, session_id: SessionId) -> usize {
        self.sessions.open.get(&session_id).map_or(0, |opened| opened.leases.len())
    }

    /// Open sessions and named holders, which count as sessions.
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.open.len().saturating_add(self.table.named.len())
    }

    /// Rejects a session or a named holder beyond the limit of the cluster.
    pub(crate) fn sessions_have_room(&self) -> Result<(), Rejection> {
        if self.session_count() >= self.limits.sessions_max {
            return Err(Rejection::SessionsFull { limit: count(self.limits.sessions_max) });
        }
        Ok(())
    }

    /// Rejects leases beyond the limit of the session.
    pub(crate) fn session_has_room(
        &self,
        session_id: SessionId,
        more: usize,
    ) -> Result<(), Rejection> {
        let limit = self.limits.leases_per_session_max;
        if self.session_lease_count(session_id).saturating_add(more) > limit {
            return Err(Rejection::SessionLeasesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Rejects a session that is not open.
    pub(crate) fn known_session(&self, session_id: SessionId) -> Result<&Session, Rejection> {
        self.sessions.get(session_id).ok_or_else(|| self.session_gone(session_id))
    }

    /// A session as its owner sees it. Rejects one that is not open.
    fn shown_session(&self, session_id: SessionId) -> Result<SessionInfo, Rejection> {
        self.session_info(session_id).ok_or_else(|| self.session_gone(session_id))
    }

    fn session_gone(&self, session_id: SessionId) -> Rejection {
        match self.memory.session_end(session_id) {
            Some(how) => Rejection::SessionGone { how },
            None => Rejection::SessionUnknown,
        }
    }

    pub(crate) fn session_info(&self, session_id: SessionId) -> Option<SessionInfo> {
        let opened = self.sessions.open.get(&session_id)?;
        Some(SessionInfo {
            session_id,
            owner: opened.session.owner.clone(),
            ttl_ms: opened.session.ttl.ms(),
            deadline: opened.session.deadline,
            lease_count: count(opened.leases.len()),
            metadata: opened.session.metadata.clone(),
        })
    }
}
