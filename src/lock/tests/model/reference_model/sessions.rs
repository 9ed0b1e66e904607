//! Sessions: many leases that share one deadline.

use std::collections::BTreeSet;

use oarlock_core::command::OpenSession;
use oarlock_core::event::EventKind;
use oarlock_core::ids::{AccountId, LeaseId, LockName, SessionId};
use oarlock_core::outcome::{EndReason, Outcome, Rejection, SessionInfo};
use oarlock_core::time::LeaseTime;

use super::dedup::{Content, Ending, Subject, Tombstone};
use super::{CommandResult, ReferenceModel, ids_of};

pub(super) struct Session {
    pub(super) open: OpenSession,
    pub(super) content: Content,
    pub(super) renewed_at: LeaseTime,
    pub(super) account: Option<AccountId>,
}

impl Session {
    pub(super) fn deadline(&self) -> LeaseTime {
        self.renewed_at.plus_ms(self.open.ttl.ms())
    }
}

impl ReferenceModel {
    pub(super) fn open_session(&mut self, open: &OpenSession) -> CommandResult {
        let content = Content::of_session(open);
        let new = Subject::Session(open.session_id);
        if let Some(Subject::Session(original)) =
            self.find_original(open.request_id, new, &content)?
        {
            return self.session_info(original).map(Outcome::SessionOpened);
        }
        self.check_dedup_capacity(open.request_id)?;
        self.check_session_capacity()?;

        let renewed_at = self.clock;
        self.sessions.push(Session { open: open.clone(), content, renewed_at, account: None });
        self.emit(EventKind::SessionOpened { session_id: open.session_id });
        self.session_info(open.session_id).map(Outcome::SessionOpened)
    }

    pub(super) fn renew_session(&mut self, id: SessionId) -> CommandResult {
        let now = self.clock;
        if let Some(session) = self.session_mut(id) {
            session.renewed_at = now;
        }
        self.session_info(id).map(Outcome::SessionRenewed)
    }

    pub(super) fn close_session(&mut self, id: SessionId) -> CommandResult {
        let leases_ended = match self.session_info(id) {
            Ok(_) => self.end_session(id, EndReason::SessionClosed),
            // A retry succeeds too.
            Err(Rejection::SessionGone { end_reason: EndReason::SessionClosed }) => 0,
            Err(rejection) => return Err(rejection),
        };
        Ok(Outcome::SessionClosed { session_id: id, leases_ended })
    }

    /// Ends a session with all its leases before any waiter is granted. Returns their number.
    pub(super) fn end_session(&mut self, id: SessionId, how: EndReason) -> u64 {
        let index = self.sessions.iter().position(|session| session.open.session_id == id);
        let session = self.sessions.remove(index.expect("the session is open"));

        let leases = self.leases_of_session(id);
        let names: BTreeSet<LockName> =
            leases.iter().map(|id| self.end_lease(*id, how, None).name).collect();
        self.add_tombstone(Tombstone {
            request_id: session.open.request_id,
            content: session.content,
            ending: Ending::Session(id, how),
            ended_at: self.clock,
        });
        self.emit(EventKind::SessionEnded { session_id: id });

        self.charge_ends_to_budget(leases.len());
        for name in &names {
            self.grant_waiters(name);
        }
        leases.len() as u64
    }

    pub(super) fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.iter().find(|session| session.open.session_id == id)
    }

    pub(super) fn session_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.sessions.iter_mut().find(|session| session.open.session_id == id)
    }

    /// Returns the held and waiting leases of a session, in id order.
    pub(super) fn leases_of_session(&self, id: SessionId) -> Vec<LeaseId> {
        let mut ids = ids_of(self.leases.iter().filter(|lease| lease.session_id() == Some(id)));
        ids.sort_unstable();
        ids
    }

    /// Describes a session, or returns the rejection for one that is not open.
    pub(super) fn session_info(&self, id: SessionId) -> Result<SessionInfo, Rejection> {
        let Some(session) = self.session(id) else {
            return Err(match self.session_end(id) {
                Some(how) => Rejection::SessionGone { end_reason: how },
                None => Rejection::SessionUnknown,
            });
        };
        Ok(SessionInfo {
            session_id: id,
            owner: session.open.owner.clone(),
            ttl_ms: session.open.ttl.ms(),
            deadline: session.deadline(),
            lease_count: self.leases_of_session(id).len() as u64,
            metadata: session.open.metadata.clone(),
        })
    }

    /// Sessions and named holders share one limit.
    pub(super) fn check_session_capacity(&self) -> Result<(), Rejection> {
        if self.sessions.len() + self.holders.len() >= self.limits.sessions_max {
            return Err(Rejection::SessionsFull { limit: self.limits.sessions_max as u64 });
        }
        Ok(())
    }

    /// Rejects a request after which a session or named holder would have too many leases.
    pub(super) fn check_leases_per_session(&self, lease_count: usize) -> Result<(), Rejection> {
        let limit = self.limits.leases_per_session_max;
        if lease_count > limit {
            return Err(Rejection::SessionLeasesFull { limit: limit as u64 });
        }
        Ok(())
    }
}
