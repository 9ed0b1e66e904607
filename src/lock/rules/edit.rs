//! Editing a lease in place: its maximum hold time, its reason, or the fields that a duplicate
//! request of its named holder updates. The fencing token does not change.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::lease::{Lease, LeaseState};
use crate::types::command::named::{Edit, EditTarget, NewEnd};
use crate::types::event::{EventKind, Notice, NoticeKind};
use crate::types::ids::{LeaseId, LockName};
use crate::types::limits::{METADATA_BYTES_MAX, count};
use crate::types::outcome::{CommandResult, Outcome, Rejection};
use crate::types::time::LeaseTime;

impl Machine {
    pub(crate) fn edit(&mut self, edit: &Edit, ctx: &mut ApplyContext) -> CommandResult {
        let lease_id = self.edited(&edit.target).ok_or(Rejection::LeaseUnknown)?;
        let lease = self.table.leases.get(&lease_id).ok_or_else(|| self.lease_gone(lease_id))?;
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        // The ids of these leases are never given to clients.
        if lease.attached().is_some() || lease.is_placeholder() {
            return Err(Rejection::LeaseUnknown);
        }
        let metadata = match &edit.reason {
            Some(reason) => lease.metadata.with("reason", reason.as_str()),
            None => Ok(lease.metadata.clone()),
        }
        .map_err(|_| Rejection::MetadataFull { limit: count(METADATA_BYTES_MAX) })?;
        // All leases of a session's grant share one maximum hold time, whereas each lease of a
        // named holder has its own.
        let lock = lease.session_id().and(self.table.locks.at(lease.lock));
        let first = lock.and_then(|lock| self.table.holder(lock, token));
        let all: Vec<LeaseId> =
            first.into_iter().flat_map(|id| self.leases_of_grant(token, id)).collect();
        let clock = self.clock;
        for other in all.into_iter().filter(|other| *other != lease_id) {
            self.rewrite(other, |lease| lease.set_latest_end(edit.end, clock));
        }
        self.edit_lease(lease_id, ctx, |lease| {
            lease.metadata = metadata;
            lease.set_latest_end(edit.end, clock);
        });
        Ok(self.grant(lease_id).map_or(Outcome::Done, Outcome::Renewed))
    }

    fn edited(&self, target: &EditTarget) -> Option<LeaseId> {
        match target {
            EditTarget::Lease(lease_id) => Some(*lease_id),
            EditTarget::Freeze { name, token } => {
                name.frozen()?;
                self.table.holder(self.table.locks.get(name)?, *token)
            }
        }
    }

    /// Modifies a lease and emits an event. If the exceptions of a freeze change, the waiters of
    /// the covered locks are re-evaluated.
    pub(crate) fn edit_lease(
        &mut self,
        lease_id: LeaseId,
        ctx: &mut ApplyContext,
        change: impl FnOnce(&mut Lease),
    ) {
        let Some(lease) = self.table.leases.get(&lease_id) else { return };
        let name = lease.name.clone();
        let except = lease.except().to_vec();
        let shown = |lease: &Lease| (lease.latest_end(), lease.reason().map(String::from));
        let before = lease.held().map(|_| shown(lease));
        self.rewrite(lease_id, change);
        self.record_holder_use(lease_id);
        let after = self.table.leases.get(&lease_id);
        let edited = after.filter(|lease| before.is_some_and(|before| before != shown(lease)));
        let notice = edited.and_then(|lease| {
            let ends_in_ms = lease.latest_end().map(|end| end.ms_since(self.clock));
            lease.notice(NoticeKind::Edited { ends_in_ms })
        });
        self.emit_change(lease_id, &name, notice, ctx);
        if let Some(covered) = name.frozen()
            && self.table.leases.get(&lease_id).is_some_and(|lease| lease.except() != except)
        {
            self.skip_blocked_requests(covered, ctx);
            self.grant_waiters(&name, ctx);
        }
    }

    /// Modifies a lease and updates all indexes. `change` must not move the lease to another lock.
    pub(crate) fn rewrite(&mut self, lease_id: LeaseId, change: impl FnOnce(&mut Lease)) {
        // The insert reuses the slot that the removal frees, so the lease's entries in the deadline
        // heap and the dirty set stay valid.
        let slot_id = self.table.leases.find(lease_id);
        let Some(mut lease_entry) = self.table.remove(lease_id) else { return };
        change(&mut lease_entry.lease);
        let inserted = self.table.insert(lease_id, lease_entry);
        debug_assert!(inserted, "an edited lease could not be reinserted into its lock");
        debug_assert_eq!(
            self.table.leases.find(lease_id),
            slot_id,
            "the deadline of the lease would be lost"
        );
        self.lease_changed(lease_id);
    }

    pub(crate) fn emit_change(
        &mut self,
        lease_id: LeaseId,
        name: &LockName,
        notice: Option<Box<Notice>>,
        ctx: &mut ApplyContext,
    ) {
        let changed = EventKind::LeaseChanged { lease_id, name: name.clone(), notice };
        let revision = self.emit(changed, ctx);
        self.touch_lock(name, revision);
    }
}

impl Lease {
    /// Builds a notification for watchers. Returns `None` unless the lease is held.
    pub(crate) fn notice(&self, kind: NoticeKind) -> Option<Box<Notice>> {
        let owner = self.owner.clone();
        let metadata = self.metadata.clone();
        Some(Box::new(Notice { kind, token: self.token()?, owner, metadata }))
    }

    /// Sets the maximum hold time of a held lease, even if that shortens it. The TTL is not
    /// restarted.
    pub(crate) fn set_latest_end(&mut self, end: NewEnd, now: LeaseTime) {
        let Some(held) = self.held() else { return };
        let renewed_at = held.renewed_at;
        let max_hold = match end {
            NewEnd::Keep => return,
            NewEnd::Never => None,
            NewEnd::After(left) => Some(left.after(held.granted_at, now)),
        };
        self.change_options(|options| options.max_hold = max_hold);
        let expires_at = self.own_deadline(renewed_at);
        if let LeaseState::Held(held) = &mut self.state {
            held.expires_at = expires_at;
        }
    }
}
