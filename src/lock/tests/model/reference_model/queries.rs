//! Read-only views. They have the same types as those of the state machine.

use oarlock_core::ids::{LeaseId, LockName, SessionId, Token};
use oarlock_core::named::{HolderId, HolderLease, HolderRole, HolderView, HolderWait};
use oarlock_core::outcome::{Contention, Grant, HOLDERS_SHOWN_MAX, Holder, Rejection};
use oarlock_core::query::{LeaseView, LockView, SessionView, Totals, WaiterView};
use oarlock_core::time::LeaseTime;

use super::lease::{Kind, Lease};
use super::sessions::Session;
use super::{ReferenceModel, earliest, ids_of};

impl ReferenceModel {
    fn session_of(&self, lease: &Lease) -> Option<&Session> {
        self.session(lease.session_id()?)
    }

    /// Returns when a held lease ends unless it, its session or its named holder is renewed.
    pub(super) fn effective_deadline(&self, lease: &Lease) -> Option<LeaseTime> {
        let of_session = self.session_of(lease).map(Session::deadline);
        let of_holder = lease.expiring_holder().and_then(|id| self.holder_deadline(id));
        earliest([lease.deadline(), of_session, of_holder])
    }

    /// Describes a held lease to its own client.
    pub(super) fn grant(&self, id: LeaseId) -> Grant {
        let lease = self.lease(id);
        let held = lease.held();
        let session_ttl_ms = self.session_of(lease).map(|session| session.open.ttl.ms());
        Grant {
            lease_id: id,
            name: lease.name.clone(),
            mode: lease.mode,
            owner: lease.owner.clone(),
            token: held.token,
            session_id: lease.session_id(),
            ttl_ms: lease.ttl_ms().or(session_ttl_ms).or(self.holder_ttl_ms(lease)),
            granted_at: held.granted_at,
            waited_ms: held.granted_at.ms_since(lease.requested_at),
            deadline: self.effective_deadline(lease),
            metadata: lease.metadata.clone(),
        }
    }

    /// Returns the lease by which others see a grant. A persistent or kept lease outlives the
    /// commands.
    fn visible_lease<'a>(&'a self, lease: &'a Lease) -> &'a Lease {
        self.persistent_lease_beside(lease).or(self.kept_lease_beside(lease)).unwrap_or(lease)
    }

    /// Describes a grant to other clients.
    pub(super) fn describe_holder(&self, lease: &Lease) -> Holder {
        let lease = self.visible_lease(lease);
        let held = lease.held();
        let mut renewed_at = held.renewed_at;
        if let Some(session) = self.session_of(lease) {
            renewed_at = renewed_at.max(session.renewed_at);
        }
        if let Some(id) = lease.expiring_holder() {
            renewed_at = renewed_at.max(self.holders[id].used_at);
        }

        Holder {
            owner: lease.owner.clone(),
            mode: lease.mode,
            token: held.token,
            granted_at: held.granted_at,
            since_wall_ms: held.granted_wall_ms,
            renewed_at,
            deadline: self.effective_deadline(lease),
            metadata: lease.metadata.clone(),
            in_session: lease.session_id().is_some(),
        }
    }

    fn describe_holders(&self, name: &LockName, max: usize) -> Vec<Holder> {
        self.grants_of(name)
            .into_iter()
            .take(max)
            .map(|lease| self.describe_holder(lease))
            .collect()
    }

    fn describe_waiter(&self, waiter: &Lease) -> WaiterView {
        WaiterView {
            owner: waiter.owner.clone(),
            mode: waiter.mode,
            position: self.queue_position(waiter.id).position,
            waiting_ms: self.clock.ms_since(waiter.requested_at),
            is_attached: waiter.kind.is_background() || self.is_attached(waiter),
            metadata: waiter.metadata.clone(),
        }
    }

    pub(super) fn contention(&self, name: &LockName) -> Contention {
        Contention {
            name: name.clone(),
            holders: self.describe_holders(name, HOLDERS_SHOWN_MAX),
            holder_count: self.grants_of(name).len() as u64,
            queue_length: self.queue_of(name).len() as u64,
            closed_until: self.closed_until(name),
        }
    }

    /// Describes a lock with at most `max` holders and `max` waiters.
    pub(crate) fn lock_view(&self, name: &LockName, max: usize) -> LockView {
        let queue = self.visible_queue(name);
        LockView {
            name: name.clone(),
            holders: self.describe_holders(name, max),
            holder_count: self.grants_of(name).len() as u64,
            waiters: queue.iter().take(max).map(|waiter| self.describe_waiter(waiter)).collect(),
            queue_length: queue.len() as u64,
            last_token: self.lock(name).last_token,
            token_ceiling: self.last_token,
            revision: self.locks.get(name).map(|lock| lock.revision),
            now: self.clock,
            closed_until: self.closed_until(name),
            value: self.value(name).cloned().map(Box::new),
        }
    }

    /// Returns who wants the lock of a lease: the next eligible waiter, the queue length, and the
    /// highest build of the lease's pipeline that no freeze blocks.
    pub(crate) fn wanted(&self, id: LeaseId) -> Option<(WaiterView, u64, Option<u64>)> {
        let Lease { name, options, .. } = self.find(id)?;
        let next = self.describe_waiter(self.next_waiter(name)?);

        let mut builds = self.rival_builds(name, options);
        builds.retain(|waiter| !self.is_blocked_by_freezes(waiter));
        let highest_build = builds.iter().filter_map(|waiter| waiter.options.build).max();
        Some((next, self.queue_of(name).len() as u64, highest_build))
    }

    pub(crate) fn waiter_ids(&self, name: &LockName) -> Vec<LeaseId> {
        ids_of(self.visible_queue(name))
    }

    /// Returns the ids of all live leases, and of those that have a tombstone.
    pub(crate) fn lease_ids(&self) -> Vec<LeaseId> {
        let mut ids = ids_of(&self.leases);
        ids.extend(self.lease_ends().map(|ended| ended.lease_id));
        ids
    }

    pub(crate) fn lease_view(&self, id: LeaseId) -> LeaseView {
        match (self.find(id), self.lease_end(id)) {
            (Some(lease), _) if lease.holds() => LeaseView::Held(self.grant(id)),
            (Some(waiter), _) => {
                let WaiterView { owner, mode, position, waiting_ms, .. } =
                    self.describe_waiter(waiter);
                LeaseView::Waiting { name: waiter.name.clone(), owner, mode, position, waiting_ms }
            }
            (None, Some(ended)) => LeaseView::Ended(ended.clone()),
            (None, None) => LeaseView::Unknown,
        }
    }

    pub(crate) fn session_view(&self, id: SessionId) -> SessionView {
        match self.session_info(id) {
            Ok(info) => SessionView::Open(info),
            Err(Rejection::SessionGone { end_reason }) => SessionView::Ended { end_reason },
            Err(_) => SessionView::Unknown,
        }
    }

    pub(crate) fn holder_view(&self, id: &HolderId) -> Option<HolderView> {
        let mut view = HolderView {
            name: id.name.clone(),
            ttl_ms: self.holders.get(id)?.ttl_ms,
            deadline: self.holder_deadline(id),
            leases: Vec::new(),
            waiting: Vec::new(),
        };
        for lease in self.leases_of_holder(id) {
            if lease.holds() {
                view.leases
                    .push(HolderLease { grant: self.grant(lease.id), role: role_of(lease.kind) });
            } else {
                let position = self.queue_position(lease.id).position;
                view.waiting.push(HolderWait { name: lease.name.clone(), position });
            }
        }
        Some(view)
    }

    /// Returns the current holder that has this token.
    pub(crate) fn fence(&self, name: &LockName, token: Token) -> Option<Holder> {
        let grant = self.grants_of(name).into_iter().find(|lease| lease.token() == Some(token));
        grant.map(|lease| self.describe_holder(lease))
    }

    pub(crate) fn totals(&self) -> Totals {
        let held = self.leases.iter().filter(|lease| lease.holds()).count();
        Totals {
            locks: self.locks.keys().filter(|name| name.frozen().is_none()).count() as u64,
            leases_held: held as u64,
            leases_waiting: (self.leases.len() - held) as u64,
            sessions: (self.sessions.len() + self.holders.len()) as u64,
            request_ids: self.tombstones_with_request_id.iter().flatten().count() as u64,
        }
    }
}

fn role_of(kind: Kind) -> HolderRole {
    match kind {
        Kind::Persistent { is_pinned: false, is_background } => {
            HolderRole::Persistent { is_background }
        }
        Kind::Persistent { is_pinned: true, is_background } => HolderRole::Pinned { is_background },
        Kind::Command => HolderRole::CommandScoped,
        Kind::JoinOnly => HolderRole::JoinOnly,
        Kind::Inherited { enclosing } => HolderRole::Inherited { enclosing },
        Kind::Bound { ends_with_commands } => HolderRole::Bound { ends_with_commands },
        Kind::Anonymous | Kind::Placeholder | Kind::Kept => {
            unreachable!("the lease has no named holder")
        }
    }
}
