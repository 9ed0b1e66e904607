//! Open sessions and their leases. `machine::lifetimes` keeps the table up to date.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::ids::{LeaseId, Metadata, Owner, RequestId, SessionId};
use crate::types::time::{LeaseTime, Ttl};

/// The stored part of a session. Persisted as a row: changing its layout requires a new row
/// version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub(crate) owner: Owner,
    pub(crate) metadata: Metadata,
    pub(crate) ttl: Ttl,
    pub(crate) request_id: Option<RequestId>,
    pub(crate) fingerprint: u64,
    pub(crate) opened_at: LeaseTime,
    pub(crate) renewed_at: LeaseTime,
    pub(crate) deadline: LeaseTime,
}

/// A session and its leases, held or waiting. The set of leases is rebuilt from their own rows.
#[derive(Debug, Clone)]
pub(crate) struct OpenedSession {
    pub(crate) session: Session,
    pub(crate) leases: BTreeSet<LeaseId>,
}

/// The state machine's table of open sessions. A session groups leases that are renewed and expire
/// together.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    pub(crate) open: BTreeMap<SessionId, OpenedSession>,
}

impl Sessions {
    pub(crate) fn get(&self, session_id: SessionId) -> Option<&Session> {
        self.open.get(&session_id).map(|opened| &opened.session)
    }

    /// Adds a lease to a session. Returns `false` if there is no such session.
    pub(crate) fn join(&mut self, session_id: SessionId, lease_id: LeaseId) -> bool {
        let Some(opened) = self.open.get_mut(&session_id) else { return false };
        opened.leases.insert(lease_id)
    }

    pub(crate) fn leave(&mut self, session_id: SessionId, lease_id: LeaseId) {
        if let Some(opened) = self.open.get_mut(&session_id) {
            opened.leases.remove(&lease_id);
        }
    }
}
