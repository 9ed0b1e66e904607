//! Sessions: many leases that share one deadline, like the keys attached to an etcd lease.
//!
//! A lease in a session has no deadline of its own. A session ends atomically: all its held and
//! waiting leases are removed before any waiter is granted, so that no lock is granted to the
//! session that is ending.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::state::deadlines::DeadlineKind;
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::state::session_table::{OpenedSession, Session};
use crate::state::tombstone::{RequestEffect, Tombstone, TombstoneKind};
use crate::types::command::OpenSession;
use crate::types::event::EventKind;
use crate::types::ids::{LeaseId, LockName, SessionId, Subject};
use crate::types::limits::count;
use crate::types::outcome::{CommandResult, EndReason, Outcome, Rejection, SessionInfo};

impl Machine {
    pub(crate) fn open_session(
        &mut self,
        open: &OpenSession,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let fingerprint = open.fingerprint();
        let new = Subject::Session(open.session_id);
        if let Some(RequestEffect::Created(Subject::Session(first))) =
            self.find_original(open.request_id, new, fingerprint)?
        {
            return self.shown_session(first).map(Outcome::SessionOpened);
        }
        self.check_dedup_capacity(open.request_id)?;
        self.check_session_capacity()?;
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
        self.deadlines.add(session.deadline, DeadlineKind::Session(open.session_id));
        self.dedup.begin_session(open.request_id, open.session_id);
        let opened = OpenedSession { session, leases: BTreeSet::new() };
        self.sessions.open.insert(open.session_id, opened);
        self.dirty.created(RowKey::Session(open.session_id));
        self.emit(EventKind::SessionOpened { session_id: open.session_id }, ctx);
        self.shown_session(open.session_id).map(Outcome::SessionOpened)
    }

    pub(crate) fn renew_session(&mut self, session_id: SessionId) -> CommandResult {
        self.extend_session(session_id);
        self.shown_session(session_id).map(Outcome::SessionRenewed)
    }

    /// Extends the deadline of a session; it is never shortened (P3).
    pub(crate) fn extend_session(&mut self, session_id: SessionId) {
        let Some(opened) = self.sessions.open.get_mut(&session_id) else { return };
        let session = &mut opened.session;
        let old_deadline = session.deadline;
        session.renewed_at = self.clock;
        session.deadline = old_deadline.max(self.clock.plus_ms(session.ttl.ms()));
        if session.deadline != old_deadline {
            self.deadlines.remove(old_deadline, DeadlineKind::Session(session_id));
            self.deadlines.add(session.deadline, DeadlineKind::Session(session_id));
        }
        self.dirty.changed(RowKey::Session(session_id));
    }

    /// Closes a session. A retry succeeds and reports zero ended leases.
    pub(crate) fn close_session(
        &mut self,
        session_id: SessionId,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        if let Some(leases_ended) = self.end_session(session_id, EndReason::SessionClosed, ctx) {
            return Ok(Outcome::SessionClosed { session_id, leases_ended });
        }
        if self.dedup.session_end(session_id) == Some(EndReason::SessionClosed) {
            return Ok(Outcome::SessionClosed { session_id, leases_ended: 0 });
        }
        Err(self.session_gone(session_id))
    }

    /// Ends a session with all its leases and returns their number. Returns `None` if the session
    /// is not open.
    pub(crate) fn end_session(
        &mut self,
        session_id: SessionId,
        end_reason: EndReason,
        ctx: &mut ApplyContext,
    ) -> Option<u64> {
        let opened = self.sessions.open.remove(&session_id)?;
        self.deadlines.remove(opened.session.deadline, DeadlineKind::Session(session_id));
        self.dirty.deleted(RowKey::Session(session_id));
        self.discharge(&QuotaItem::Session(session_id));
        // A separate loop lets the processor fetch many leases from memory in parallel.
        let lock = |id: &LeaseId| Some((*id, self.table.leases.get(id)?.lock));
        let locks: Vec<(LeaseId, SlotId)> = opened.leases.iter().filter_map(lock).collect();
        let mut left: BTreeMap<LockName, SlotId> = BTreeMap::new();
        for (lease_id, lock) in locks {
            let ended = self.end_lease(lease_id, end_reason, None, ctx);
            left.extend(ended.map(|ended| (ended.name, lock)));
        }
        let tombstone = Tombstone {
            request_id: opened.session.request_id,
            fingerprint: opened.session.fingerprint,
            end: TombstoneKind::Session { session_id, end_reason, ended_at: self.clock },
        };
        self.dedup.insert_tombstone(tombstone, &self.limits, &mut self.dirty);
        self.emit(EventKind::SessionEnded { session_id }, ctx);
        ctx.grant_budget.reduce(opened.leases.len() / self.limits.ends_per_grant.max(1));
        // The slots stay valid throughout this loop, because nothing creates a new lock.
        for (name, lock) in &left {
            self.grant_waiters_at(*lock, name, ctx);
        }
        Some(count(opened.leases.len()))
    }

    pub(crate) fn session_lease_count(&self, session_id: SessionId) -> usize {
        self.sessions.open.get(&session_id).map_or(0, |opened| opened.leases.len())
    }

    /// Returns the number of open sessions plus named holders, which share one limit.
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.open.len().saturating_add(self.table.named.len())
    }

    /// Rejects a session or a named holder beyond the limit of the cluster.
    pub(crate) fn check_session_capacity(&self) -> Result<(), Rejection> {
        if self.session_count() >= self.limits.sessions_max {
            return Err(Rejection::SessionsFull { limit: count(self.limits.sessions_max) });
        }
        Ok(())
    }

    /// Rejects leases beyond the limit of the session.
    pub(crate) fn check_session_lease_capacity(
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

    /// Returns the description of a session, or a rejection if it is not open.
    fn shown_session(&self, session_id: SessionId) -> Result<SessionInfo, Rejection> {
        self.session_info(session_id).ok_or_else(|| self.session_gone(session_id))
    }

    fn session_gone(&self, session_id: SessionId) -> Rejection {
        match self.dedup.session_end(session_id) {
            Some(end_reason) => Rejection::SessionGone { end_reason },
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
