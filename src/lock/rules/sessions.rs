//! Sessions: many leases that share one deadline, like the keys attached to an etcd lease.
//!
//! A lease in a session has no deadline of its own. A session ends atomically: all its held and
//! waiting leases are removed before any waiter is granted, so that no lock is granted to the
//! session that is ending.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::collections::slab::SlotId;
use crate::machine::{ApplyContext, Machine};
use crate::state::session_table::{OpenedSession, Session};
use crate::state::tombstone::{RequestEffect, Tombstone, TombstoneKind};
use crate::types::command::OpenSession;
use crate::types::event::EventKind;
use crate::types::ids::{LeaseId, LockName, SessionId, Subject};
use crate::types::limits::count;
use crate::types::outcome::{CommandResult, EndReason, Outcome, Rejection, SessionInfo};

impl Machine {
    /// Opens a session. A duplicate returns the current state of the original session.
    pub(crate) fn open_session(
        &mut self,
        open: &OpenSession,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let session_id = open.session_id;
        let fingerprint = open.fingerprint();
        let original =
            self.find_original(open.request_id, Subject::Session(session_id), fingerprint)?;
        // No other effect is possible: `find_original` rejects the id of another kind of request.
        if let Some(RequestEffect::Created(Subject::Session(original_id))) = original {
            return self.describe_session(original_id).map(Outcome::SessionOpened);
        }

        self.check_dedup_capacity(open.request_id)?;
        self.check_session_capacity()?;

        let now = self.now();
        let session = Session {
            owner: open.owner.clone(),
            metadata: open.metadata.clone(),
            ttl: open.ttl,
            request_id: open.request_id,
            fingerprint,
            opened_at: now,
            renewed_at: now,
            deadline: now.plus_ms(open.ttl.ms()),
        };
        self.add_session(session_id, session);
        self.emit(EventKind::SessionOpened { session_id }, ctx);
        self.describe_session(session_id).map(Outcome::SessionOpened)
    }

    /// Restarts the TTL of a session, and thereby of all its leases.
    pub(crate) fn renew_session(&mut self, session_id: SessionId) -> CommandResult {
        self.extend_session(session_id);
        self.describe_session(session_id).map(Outcome::SessionRenewed)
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
        if self.dedup().session_end(session_id) == Some(EndReason::SessionClosed) {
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
        let OpenedSession { session, leases } = self.remove_session(session_id)?;

        // A separate loop lets the processor fetch many leases from memory in parallel.
        let lock_slots: Vec<(LeaseId, SlotId)> =
            leases.iter().filter_map(|id| Some((*id, self.live_lease(*id)?.lock))).collect();
        let mut affected: BTreeMap<LockName, SlotId> = BTreeMap::new();
        let reason_text = None;
        for (lease_id, lock_slot) in lock_slots {
            if let Some(ended) = self.end_lease(lease_id, end_reason, reason_text, ctx) {
                affected.insert(ended.name, lock_slot);
            }
        }

        // The tombstone tells a later request how the session ended.
        self.store_tombstone(Tombstone {
            request_id: session.request_id,
            fingerprint: session.fingerprint,
            end: TombstoneKind::Session { session_id, end_reason, ended_at: self.now() },
        });
        self.emit(EventKind::SessionEnded { session_id }, ctx);

        ctx.grant_budget.reduce(leases.len() / self.limits().ends_per_grant.max(1));
        // Waiters are granted only now, so that the ending session gets no lock. The slots stay
        // valid throughout the loop, because nothing creates a new lock.
        for (name, lock_slot) in &affected {
            self.grant_waiters_at(*lock_slot, name, ctx);
        }
        Some(count(leases.len()))
    }

    pub(crate) fn session_lease_count(&self, session_id: SessionId) -> usize {
        self.sessions().open.get(&session_id).map_or(0, |opened| opened.leases.len())
    }

    /// Returns the number of open sessions plus named holders, which share one limit.
    pub(crate) fn session_count(&self) -> usize {
        self.sessions().open.len().saturating_add(self.named_holders().len())
    }

    /// Rejects a session or a named holder beyond the limit of the cluster.
    pub(crate) fn check_session_capacity(&self) -> Result<(), Rejection> {
        if self.session_count() >= self.limits().sessions_max {
            return Err(Rejection::SessionsFull { limit: count(self.limits().sessions_max) });
        }
        Ok(())
    }

    /// Rejects leases beyond the limit of the session.
    pub(crate) fn check_session_lease_capacity(
        &self,
        session_id: SessionId,
        new_leases: usize,
    ) -> Result<(), Rejection> {
        let limit = self.limits().leases_per_session_max;
        if self.session_lease_count(session_id).saturating_add(new_leases) > limit {
            return Err(Rejection::SessionLeasesFull { limit: count(limit) });
        }
        Ok(())
    }

    /// Rejects a session that is not open.
    pub(crate) fn known_session(&self, session_id: SessionId) -> Result<&Session, Rejection> {
        self.sessions().get(session_id).ok_or_else(|| self.session_gone(session_id))
    }

    /// Returns the description of a session, or a rejection if it is not open.
    fn describe_session(&self, session_id: SessionId) -> Result<SessionInfo, Rejection> {
        self.session_info(session_id).ok_or_else(|| self.session_gone(session_id))
    }

    /// Returns the rejection for a session that is not open.
    fn session_gone(&self, session_id: SessionId) -> Rejection {
        match self.dedup().session_end(session_id) {
            Some(end_reason) => Rejection::SessionGone { end_reason },
            None => Rejection::SessionUnknown,
        }
    }

    /// Returns the description of a session, if it is open.
    pub(crate) fn session_info(&self, session_id: SessionId) -> Option<SessionInfo> {
        let opened = self.sessions().open.get(&session_id)?;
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
