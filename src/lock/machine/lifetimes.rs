//! Operations on sessions and named holders, which give many leases one deadline.

use alloc::collections::BTreeSet;

use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::deadlines::DeadlineKind;
use crate::state::named_holder_table::{HolderRow, NamedHolder};
use crate::state::quota_usage::QuotaItem;
use crate::state::row_key::RowKey;
use crate::state::session_table::{OpenedSession, Session};
use crate::types::command::named::HolderId;
use crate::types::ids::{LockName, SessionId};
use crate::types::time::LeaseTime;

impl Machine {
    /// Adds a session without leases.
    pub(crate) fn add_session(&mut self, session_id: SessionId, session: Session) {
        self.deadlines.add(session.deadline, DeadlineKind::Session(session_id));
        self.dedup.begin_session(session.request_id, session_id);
        self.sessions.open.insert(session_id, OpenedSession { session, leases: BTreeSet::new() });
        self.dirty.created(RowKey::Session(session_id));
    }

    /// Restarts the TTL of a session, if it is open. Its deadline is never shortened (P3).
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

    /// Removes a session, if it is open. The caller must end its leases and store its tombstone.
    pub(crate) fn remove_session(&mut self, session_id: SessionId) -> Option<OpenedSession> {
        let opened = self.sessions.open.remove(&session_id)?;
        self.deadlines.remove(opened.session.deadline, DeadlineKind::Session(session_id));
        self.dirty.deleted(RowKey::Session(session_id));
        self.discharge(&QuotaItem::Session(session_id));
        Some(opened)
    }

    /// Adds a named holder without leases and without a TTL, unless it exists.
    pub(crate) fn add_holder(&mut self, id: &HolderId) {
        if !self.table.named.contains_key(id) {
            self.table.named.insert(id.clone(), NamedHolder::default());
            self.dirty.created(RowKey::Holder(id.clone().into()));
        }
    }

    /// Stores the TTL and the last use of a named holder, and recomputes its deadline. The deadline
    /// also depends on its leases, so this must follow a change of those too.
    pub(crate) fn store_holder(&mut self, id: &HolderId, row: HolderRow) {
        let Some(holder) = self.table.named.get_mut(id).must_exist() else { return };
        holder.row = row;
        self.dirty.changed(RowKey::Holder(id.clone().into()));

        let deadline = holder.deadline();
        if let Some(previous) = core::mem::replace(&mut holder.indexed, deadline) {
            self.deadlines.remove(previous, DeadlineKind::Holder(id.clone().into()));
        }
        if let Some(deadline) = deadline {
            self.deadlines.add(deadline, DeadlineKind::Holder(id.clone().into()));
        }
    }

    /// Stores the end of a lock-delay that a named holder has left behind, unless it stores a later
    /// one. Returns `false` if there is no such holder.
    pub(crate) fn store_holder_delay(&mut self, id: &HolderId, until: LeaseTime) -> bool {
        let Some(holder) = self.table.named.get_mut(id) else { return false };
        if Some(until) > holder.delay_until {
            holder.delay_until = Some(until);
            self.dirty.changed(RowKey::HolderDelay(id.clone().into()));
        }
        true
    }

    /// Removes a named holder that has no leases.
    pub(crate) fn remove_holder(&mut self, id: &HolderId) {
        let Some(holder) = self.table.named.remove(id).must_exist() else { return };
        if let Some(deadline) = holder.indexed {
            self.deadlines.remove(deadline, DeadlineKind::Holder(id.clone().into()));
        }
        if holder.delay_until.is_some() {
            self.dirty.deleted(RowKey::HolderDelay(id.clone().into()));
        }
        self.dirty.deleted(RowKey::Holder(id.clone().into()));
        self.discharge(&QuotaItem::Holder(id.clone().into()));
    }

    /// Records for `reconcile_holders` that the leases of a holder on one lock have changed.
    pub(crate) fn push_changed_holder(&mut self, id: HolderId, name: LockName) {
        self.pending_holders.insert((id, name));
    }

    pub(crate) fn pop_changed_holder(&mut self) -> Option<(HolderId, LockName)> {
        self.pending_holders.pop_first()
    }

    pub(crate) fn has_changed_holders(&self) -> bool {
        !self.pending_holders.is_empty()
    }

    /// Records for `reconcile_holders` that a held lease of a holder has ended on this lock.
    pub(crate) fn push_vacated_lock(&mut self, id: HolderId, name: LockName) {
        self.vacated.insert((id, name));
    }

    pub(crate) fn pop_vacated_lock(&mut self) -> Option<(HolderId, LockName)> {
        self.vacated.pop_first()
    }
}
