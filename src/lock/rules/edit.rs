//! Changes a lease in place: its end, its reason, or what a repeated request of its holder states. Its token stays.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use crate::command::named::{Edit, EditTarget, NewEnd};
use crate::event::{EventKind, Notice, NoticeKind};
use crate::ids::{LeaseId, LockName};
use crate::lease::{Lease, LeaseState, More};
use crate::limits::{METADATA_BYTES_MAX, count};
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Outcome, Rejection, Ruling};
use crate::time::LeaseTime;

impl Machine {
    pub(crate) fn edit(&mut self, edit: &Edit, step: &mut ApplyStep) -> Ruling {
        let lease_id = self.edited(&edit.target).ok_or(Rejection::LeaseUnknown)?;
        let lease = self.table.leases.get(&lease_id).ok_or_else(|| self.gone(lease_id))?;
        let token = lease.token().ok_or(Rejection::LeaseWaiting)?;
        // No client knows these by their ids.
        if matches!(lease.more(), Some(More::Payload(_) | More::Placeholder)) {
            return Err(Rejection::LeaseUnknown);
        }
        let metadata = match &edit.reason {
            Some(reason) => lease.metadata.with("reason", reason.as_str()),
            None => Ok(lease.metadata.clone()),
        }
        .map_err(|_| Rejection::MetadataFull { limit: count(METADATA_BYTES_MAX) })?;
        // The grant of a session has one longest hold. Each lease of a named holder has its own.
        let lock = lease.session_id().and(self.table.locks.at(lease.lock));
        let first = lock.and_then(|lock| self.table.holder(lock, token));
        let all: Vec<LeaseId> =
            first.into_iter().flat_map(|id| self.leases_of_grant(token, id)).collect();
        let clock = self.clock;
        for other in all.into_iter().filter(|other| *other != lease_id) {
            self.rewrite(other, |lease| lease.end_anew(edit.end, clock));
        }
        self.edit_lease(lease_id, step, |lease| {
            lease.metadata = metadata;
            lease.end_anew(edit.end, clock);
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

    /// Changes a lease and announces that. If a freeze gets other exceptions, the waiters below it are looked at again.
    pub(crate) fn edit_lease(
        &mut self,
        lease_id: LeaseId,
        step: &mut ApplyStep,
        change: impl FnOnce(&mut Lease),
    ) {
        let Some(lease) = self.table.leases.get(&lease_id) else { return };
        let name = lease.name.clone();
        let except = lease.except().to_vec();
        let shown = |lease: &Lease| (lease.latest_end(), lease.reason().map(String::from));
        let before = lease.held().map(|_| shown(lease));
        self.rewrite(lease_id, change);
        self.note_use(lease_id);
        let after = self.table.leases.get(&lease_id);
        let edited = after.filter(|lease| before.is_some_and(|before| before != shown(lease)));
        let notice = edited.and_then(|lease| {
            let ends_in_ms = lease.latest_end().map(|end| end.ms_since(self.clock));
            lease.notice(NoticeKind::Edited { ends_in_ms })
        });
        self.announce_change(lease_id, &name, notice, step);
        if let Some(covered) = name.frozen()
            && self.table.leases.get(&lease_id).is_some_and(|lease| lease.except() != except)
        {
            self.let_others_pass(covered, step);
            self.settle(&name, step);
        }
    }

    /// Changes a lease, and all indexes with it. The change leaves its lock alone.
    pub(crate) fn rewrite(&mut self, lease_id: LeaseId, change: impl FnOnce(&mut Lease)) {
        // The insert reuses the place that the remove frees, so the lease's deadline and mark stay valid.
        let place = self.table.leases.find(lease_id);
        let Some(mut seat) = self.table.remove(lease_id) else { return };
        change(&mut seat.lease);
        let entered = self.table.insert(lease_id, seat);
        debug_assert!(entered, "a changed lease found no place in its lock");
        debug_assert_eq!(self.table.leases.find(lease_id), place, "its deadline would be lost");
        self.lease_changed(lease_id);
    }

    pub(crate) fn announce_change(
        &mut self,
        lease_id: LeaseId,
        name: &LockName,
        notice: Option<Box<Notice>>,
        step: &mut ApplyStep,
    ) {
        let changed = EventKind::LeaseChanged { lease_id, name: name.clone(), notice };
        let revision = self.emit(changed, step);
        self.touch_lock(name, revision);
    }
}

impl Lease {
    /// A notice about a held lease.
    pub(crate) fn notice(&self, kind: NoticeKind) -> Option<Box<Notice>> {
        let owner = self.owner.clone();
        let metadata = self.metadata.clone();
        Some(Box::new(Notice { kind, token: self.token()?, owner, metadata }))
    }

    /// Sets when a held lease ends at the latest, even if that is earlier than before. Its TTL runs on.
    pub(crate) fn end_anew(&mut self, end: NewEnd, now: LeaseTime) {
        let Some(held) = self.held() else { return };
        let renewed_at = held.renewed_at;
        let max_hold = match end {
            NewEnd::Keep => return,
            NewEnd::Never => None,
            NewEnd::After(left) => Some(left.after(held.granted_at, now)),
        };
        self.change_terms(|terms| terms.max_hold = max_hold);
        let expires_at = self.own_deadline(renewed_at);
        if let LeaseState::Held(held) = &mut self.state {
            held.expires_at = expires_at;
        }
    }
}
