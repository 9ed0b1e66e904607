//! Read-only queries on the state machine.
//!
//! Queries take `&self` and never advance the lease clock. They change only the overview index, which
//! is local to a node. The view types are sent between nodes when a read is forwarded, so their
//! fields and variants must not be reordered.
//!
//! This module has the point lookups: one lock, lease, session, token or system record. Views for
//! other clients never include a lease id, because that id is the capability to renew and release.
//!
//! No log entry can be applied while a query runs. A query that may scan much of the state is
//! therefore incremental: the caller creates a cursor and calls the query repeatedly with a work
//! limit, until it returns `ControlFlow::Break`. Entries are applied between the calls, so the
//! result is not a point-in-time snapshot. The limit must also hold within one lock, which can have
//! 200,000 clients with 4 KiB of metadata each. `benches/core/longest_command/queries.rs` measures
//! the longest call of every query.
//!
//! - [`listing`] pages through locks in name order.
//! - [`overview`] counts locks and selects those that need attention.
//! - [`history_search`] finds the grants of one lock, or the grant with a given token.
//! - [`last_runs`] finds how the last grant of each lock has ended.
//! - [`lock_summaries`] provides the data for the metrics of individual locks.
//! - [`past_waits`] finds the waits that ended without a grant.
//! - [`recent_grants`] provides the data for timelines.
//!
//! [`obstacles`] evaluates an acquire for a dry run, and [`utilization`] reports the usage of the
//! cluster-wide limits.

pub mod account_usage;
pub mod exceeded_resource;
pub mod history_search;
pub mod last_runs;
pub mod listing;
mod lock_facts;
pub mod lock_summaries;
mod lock_visit;
pub mod name_range;
pub mod obstacles;
pub mod overview;
pub mod overview_order;
pub mod past_waits;
mod ranking;
pub mod recent_grants;
mod selection;
pub mod utilization;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::machine::Machine;
use crate::rules::next_waiter::NextWaiter;
use crate::rules::txn::KeyState;
use crate::state::lease::{Lease, LeaseState, earlier};
use crate::state::lock_table::Lock;
use crate::state::quota_usage::QuotaItem;
use crate::state::system_records::Record;
use crate::state::tombstone::RequestEffect;
use crate::types::command::{LeaseLifetime, Mode, Txn};
use crate::types::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, Payload, RecordKey, RequestId, Revision,
    SessionId, Subject, Token, WaiterId,
};
use crate::types::limits::count;
use crate::types::outcome::{
    Contention, EndReason, Grant, HOLDERS_SHOWN_MAX, Holder, LeaseEnd, SessionInfo, ValueInfo,
};
use crate::types::time::{HolderTtl, LeaseTime, PayloadTtl};

/// The number of holders that the views of [`Machine::keys`] share. That read must be atomic, so it
/// cannot pause. A read of 256 keys, the most that a transaction writes, lists ten holders of each.
const HOLDERS_PER_READ_MAX: usize = 2_560;

/// The state of one lock, without lease ids, so that any client may read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockView {
    /// The lock.
    pub name: LockName,
    /// In token order, up to the requested number.
    pub holders: Vec<Holder>,
    /// The total number of holders.
    pub holder_count: u64,
    /// In queue order, up to the requested number.
    pub waiters: Vec<WaiterView>,
    /// The total number of waiters.
    pub queue_length: u64,
    /// The lock's latest token, unless the lock was removed as idle.
    pub last_token: Option<Token>,
    /// No token above it was ever granted, to any lock.
    pub token_ceiling: Token,
    /// The revision of the lock's last change; `None` if the lock has no state.
    pub revision: Option<Revision>,
    /// The lease clock at the time of the query.
    pub now: LeaseTime,
    /// Until when the lock is closed by a lock-delay, if it is.
    pub closed_until: Option<LeaseTime>,
    /// The value of the lock; absent in listings.
    pub value: Option<Box<ValueInfo>>,
}

/// A waiter from the view of other clients, without its lease id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaiterView {
    /// The owner of the lease.
    pub owner: Owner,
    /// Exclusive, shared or with permits.
    pub mode: Mode,
    /// 1 for the next in line.
    pub position: u64,
    /// The time since it joined the queue, in lease time.
    pub waiting_ms: u64,
    /// Whether it is presumed connected, or waits in the background and needs no connection.
    pub is_attached: bool,
    /// The metadata of the acquire.
    pub metadata: Metadata,
}

/// The state of a lease, for a client that has its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseView {
    /// It is held.
    Held(Grant),
    /// It is queued.
    Waiting {
        /// The lock.
        name: LockName,
        /// The owner of the lease.
        owner: Owner,
        /// Exclusive, shared or with permits.
        mode: Mode,
        /// 1 for the next in line.
        position: u64,
        /// The time since it joined the queue, in lease time.
        waiting_ms: u64,
    },
    /// It has ended.
    Ended(LeaseEnd),
    /// Neither the lease nor its tombstone exists.
    Unknown,
}

/// One page of the state machine's response to a query that lists locks, in name order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPage {
    /// Up to the requested number; fewer if their size reaches
    /// [`PAGE_BYTES_MAX`](crate::limits::PAGE_BYTES_MAX).
    pub locks: Vec<LockView>,
    /// The last name of this page if there may be more.
    pub next: Option<LockName>,
    /// The lease clock at the time of the query.
    pub now: LeaseTime,
}

/// The state of a lock for protocols that identify locks by name and payload. The payload may be
/// the secret that permits a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyView {
    /// An exclusive acquire that does not wait would be granted.
    Free,
    /// Held with a payload.
    Held {
        /// The payload with which it is held.
        payload: Payload,
        /// The token of the grant.
        token: Token,
        /// Increases with each write to the same grant.
        version: u32,
        /// The owner of the grant.
        owner: Owner,
        /// The time until the grant ends, in lease time; `None` without expiry.
        remaining_ms: Option<u64>,
    },
    /// Held without a payload, waited for, closed, or frozen. A free lock that is frozen names the
    /// owners of its freezes as holders.
    Other(Box<Contention>),
}

/// One page of locks as [`KeyView`]s, in name order, for protocols such as Redis that treat locks
/// as keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// Up to the requested number; fewer if their size reaches
    /// [`PAGE_BYTES_MAX`](crate::limits::PAGE_BYTES_MAX). A lock that only has a value is listed as
    /// free.
    pub keys: Vec<(LockName, KeyView)>,
    /// The last name of this page if there may be more.
    pub next: Option<LockName>,
}

/// The numbers of locks, leases, sessions and deduplication entries in the state machine, for
/// metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Locks that are held or waited for.
    pub locks: u64,
    /// Held leases.
    pub leases_held: u64,
    /// Waiting leases.
    pub leases_waiting: u64,
    /// Open sessions and named holders.
    pub sessions: u64,
    /// Tombstones of leases and sessions that had a request id.
    pub request_ids: u64,
}

/// The state of a session, for a client that has its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionView {
    /// The session is open.
    Open(SessionInfo),
    /// The session has ended.
    Ended {
        /// `SessionClosed` or `SessionExpired`.
        end_reason: EndReason,
    },
    /// Neither the session nor its tombstone exists.
    Unknown,
}

impl Machine {
    /// The record under that key.
    pub fn cluster_record(&self, key: &RecordKey) -> Option<&Record> {
        self.records().by_key.get(key)
    }

    /// All records whose key begins with `prefix`, in key order.
    pub fn cluster_records<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a RecordKey, &'a Record)> {
        let range = (Bound::Included(prefix), Bound::Unbounded);
        let records = self.records().by_key.range::<str, _>(range);
        records.take_while(move |(key, _)| key.as_str().starts_with(prefix))
    }

    /// Returns a superset of the keys of the records that were written or deleted since
    /// [`Self::record_revision`] was `seen`. Returns `None` if that information is unavailable, for
    /// example after loading a snapshot.
    pub fn records_changed_since(
        &self,
        seen: Revision,
    ) -> Option<impl Iterator<Item = &RecordKey>> {
        self.records().changed_since(seen)
    }

    /// Returns the revision of the latest record write.
    pub fn record_revision(&self) -> Revision {
        self.records().revision
    }

    /// One lock. A free lock has no holders, no waiters and no revision.
    pub fn lock(&self, name: &LockName, holders_max: usize, waiters_max: usize) -> LockView {
        let lock = self.locks().get(name);
        let value = lock.and_then(|lock| lock.extras().value.clone());
        LockView { value, ..self.lock_view(name, lock, holders_max, waiters_max) }
    }

    /// Whether the first holder of the lock needs no renewals, and keeps the lock until a release
    /// or its maximum hold time.
    pub fn is_reserved(&self, name: &LockName) -> bool {
        let Some(lock) = self.locks().get(name) else { return false };
        let Some((_, first_holder)) = self.table().holders(lock).next() else { return false };
        let Some(lease) = self.live_lease(first_holder) else { return false };
        let lease = self.visible_lease(lease);
        let LeaseState::Held(held) = &lease.state else { return false };

        // A lease without a TTL may still expire with its named holder.
        if lease.lifetime != LeaseLifetime::Forever || self.persists_until(lease).is_some() {
            return false;
        }

        // It must have no other deadline either, such as that of a payload or an unclaimed grant.
        let max_hold_end = lease.options().and_then(|options| options.latest_end(held.granted_at));
        lease.deadline() == max_hold_end
    }

    /// The value that a lock carries.
    pub fn value(&self, name: &LockName) -> Option<&ValueInfo> {
        self.locks().get(name)?.extras().value.as_deref()
    }

    /// Returns the key views of these locks. If one of them is held, the client may be its holder,
    /// so the freezes that cover it are ignored. `now` may be later than the lease clock, which
    /// does not advance between entries.
    ///
    /// The more locks there are, the fewer holders each view lists, but at least one.
    pub fn keys<'a>(
        &self,
        names: impl Iterator<Item = &'a LockName> + Clone,
        now: LeaseTime,
    ) -> Vec<KeyView> {
        let bypassed = self.bypassed_by_holder(names.clone());
        let share = HOLDERS_PER_READ_MAX.checked_div(names.clone().count()).unwrap_or(0);
        let shown_max = share.clamp(1, HOLDERS_SHOWN_MAX);
        names
            .map(|name| self.key_view(name, &self.key_at(name, &bypassed), shown_max, now))
            .collect()
    }

    /// Returns the key views that a transaction would see.
    pub fn keys_of(&self, transact: &Txn, now: LeaseTime) -> Vec<KeyView> {
        let bypassed = self.bypassed_by(transact, self.rules());
        let names = transact.ops.iter().map(|op| &op.name);
        names
            .map(|name| self.key_view(name, &self.key_at(name, &bypassed), HOLDERS_SHOWN_MAX, now))
            .collect()
    }

    /// Describes a lock for protocols that treat locks as keys, such as Redis. `shown_max` limits
    /// the number of holders that the view lists.
    pub(crate) fn key_view(
        &self,
        name: &LockName,
        key: &KeyState<'_>,
        shown_max: usize,
        now: LeaseTime,
    ) -> KeyView {
        match key {
            KeyState::Free => KeyView::Free,
            KeyState::Held { token, lease, attached, .. } => KeyView::Held {
                payload: attached.payload.clone(),
                token: *token,
                version: attached.version,
                owner: lease.owner.clone(),
                remaining_ms: lease.deadline().map(|deadline| deadline.ms_since(now)),
            },
            KeyState::Other(lock) => {
                KeyView::Other(Box::new(self.obstacles(name, *lock, shown_max)))
            }
        }
    }

    /// The state of a lease, or how it ended.
    pub fn lease(&self, lease_id: LeaseId) -> LeaseView {
        if let Some(grant) = self.grant(lease_id) {
            return LeaseView::Held(*grant);
        }

        let Some(lease) = self.leases().get(&lease_id) else {
            return match self.dedup().lease_end(lease_id) {
                Some(ended) => LeaseView::Ended(ended),
                None => LeaseView::Unknown,
            };
        };

        // The lease exists and has no grant.
        LeaseView::Waiting {
            name: lease.name.clone(),
            owner: lease.owner.clone(),
            mode: lease.mode,
            position: self.position_of(lease),
            waiting_ms: self.now().ms_since(lease.acquired_at),
        }
    }

    /// Whether `test` holds for the lock of a live or ended lease, and for the other locks of its
    /// request, on which an attach or the release of a waiter acts too.
    pub fn all_locks_of_lease(&self, lease_id: LeaseId, test: impl Fn(&LockName) -> bool) -> bool {
        let Some(lease) = self.leases().get(&lease_id) else {
            return self.dedup().lease_end(lease_id).is_none_or(|ended| test(&ended.name));
        };
        let group = self.table().group(lease_id).into_iter().flatten();
        test(&lease.name) && self.all_locks_of(group, test)
    }

    /// Whether `test` holds for all locks that a session holds or waits for.
    pub fn all_locks_of_session(&self, id: SessionId, test: impl Fn(&LockName) -> bool) -> bool {
        let opened = self.sessions().open.get(&id);
        opened.is_none_or(|opened| self.all_locks_of(opened.leases.iter(), test))
    }

    /// Returns the account that has opened a session, unless the session has a lease.
    pub fn account_of_empty_session(&self, id: SessionId) -> Option<AccountId> {
        let is_empty = self.sessions().open.get(&id)?.leases.is_empty();
        self.charged_to(&QuotaItem::Session(id)).filter(|_| is_empty)
    }

    fn all_locks_of<'a>(
        &self,
        lease_ids: impl Iterator<Item = &'a LeaseId>,
        test: impl Fn(&LockName) -> bool,
    ) -> bool {
        lease_ids.filter_map(|id| self.leases().get(id)).all(|lease| test(&lease.name))
    }

    /// The tokens of the grants of a lock, in their order.
    pub fn tokens_of(&self, name: &LockName) -> impl DoubleEndedIterator<Item = Token> {
        let lock = self.locks().get(name).unwrap_or(Lock::free());
        lock.holders.iter().map(|(token, _)| token)
    }

    /// Returns all waiters of a lock in queue order, for tests. A node must not block its state
    /// machine for that long, and a protocol must never reveal the lease id of another client.
    pub fn queue(&self, name: &LockName) -> Vec<LeaseId> {
        let Some(lock) = self.locks().get(name) else { return Vec::new() };
        self.line(lock).collect()
    }

    /// Returns the ids of the first `max` waiters of a lock, in the order of [`LockView::waiters`].
    pub fn waiter_ids(&self, name: &LockName, max: usize) -> Vec<WaiterId> {
        let Some(lock) = self.locks().get(name) else { return Vec::new() };
        self.line(lock).take(max).map(WaiterId::of).collect()
    }

    /// Returns who wants the lock of a lease: the next eligible waiter, the queue length, and the
    /// highest waiting build of the lease's pipeline. Waiters that a freeze blocks count only towards
    /// the length. Returns `None` if no waiter is eligible, or if the lease has ended.
    pub fn wanted(&self, lease_id: LeaseId) -> Option<(WaiterView, u64, Option<u64>)> {
        let lease = self.leases().get(&lease_id)?;
        let lock = self.locks().at(lease.lock)?;
        let NextWaiter::Waiter(next) = self.next_waiter(lock, None) else { return None };

        let mut highest_build = None;
        if let Some(builds) = lock.builds(lease.pipeline()) {
            for (build, ticket) in builds.waiting.iter().rev() {
                if lock.queue.get(*ticket).is_some_and(|lease_id| !self.is_blocked(lease_id)) {
                    highest_build = Some(*build);
                    break;
                }
            }
        }

        let position = self.position_of(self.leases().get(&next)?);
        Some((self.waiter(next, position)?, count(lock.queue.len()), highest_build))
    }

    /// Whether this request id is in the deduplication table.
    pub fn is_duplicate_request(&self, request_id: RequestId) -> bool {
        self.by_request(Some(request_id)).is_some()
    }

    /// The live or ended lease that the request with this id has created.
    pub fn lease_of_request(&self, request_id: RequestId) -> Option<LeaseId> {
        match self.by_request(Some(request_id))? {
            RequestEffect::Created(Subject::Lease(lease_id)) => Some(lease_id),
            RequestEffect::Created(Subject::Session(_)) | RequestEffect::HolderResult(_) => None,
        }
    }

    /// Whether the request with this id has created a lease or a session that has not ended.
    pub fn is_live_request(&self, request_id: RequestId) -> bool {
        match self.by_request(Some(request_id)) {
            Some(RequestEffect::Created(subject)) => self.exists(&subject.into()),
            Some(RequestEffect::HolderResult(_)) | None => false,
        }
    }

    /// The leases that wait under a request id, with their locks: one lease, or all of a request
    /// for multiple locks.
    pub fn waiting_of_request(&self, request_id: RequestId) -> Vec<(LockName, LeaseId)> {
        // If nobody waits, the search for the request id can be skipped.
        if self.table().waiting_count == 0 {
            return Vec::new();
        }
        let Some(RequestEffect::Created(Subject::Lease(first))) = self.by_request(Some(request_id))
        else {
            return Vec::new();
        };
        let lease_ids = match self.waiting_group(first) {
            Some(group) => group.as_slice(),
            None => core::slice::from_ref(&first),
        };

        // A request id also finds a lease that has been granted or has ended.
        let mut waiters = Vec::new();
        for lease_id in lease_ids {
            if let Some(lease) = self.leases().get(lease_id)
                && matches!(lease.state, LeaseState::Waiting(_))
            {
                waiters.push((lease.name.clone(), *lease_id));
            }
        }
        waiters
    }

    /// The state of a session, or how it ended.
    pub fn session(&self, session_id: SessionId) -> SessionView {
        if let Some(info) = self.session_info(session_id) {
            return SessionView::Open(info);
        }
        match self.dedup().session_end(session_id) {
            Some(end_reason) => SessionView::Ended { end_reason },
            None => SessionView::Unknown,
        }
    }

    /// Validates a fencing token. Returns the holder if the lock is currently held under the token,
    /// and otherwise the lock's state. The grant may end immediately afterwards (P10).
    pub fn fence(&self, name: &LockName, token: Token) -> Result<Holder, Box<LockView>> {
        let lock = self.locks().get(name);
        if let Some(lock) = lock
            && let Some(lease_id) = self.table().holder(lock, token)
            && let Some(holder) = self.holder(lease_id)
        {
            return Ok(holder);
        }
        Err(Box::new(self.lock_view(name, lock, HOLDERS_SHOWN_MAX, HOLDERS_SHOWN_MAX)))
    }

    /// Numbers of live objects.
    pub fn totals(&self) -> Totals {
        let waiting = self.table().waiting_count;
        Totals {
            locks: count(self.locks().len().saturating_sub(self.locks().freezes)),
            leases_held: count(self.leases().len().saturating_sub(waiting)),
            leases_waiting: count(waiting),
            sessions: count(self.session_count()),
            request_ids: count(self.dedup().with_request_id.len),
        }
    }

    /// Builds the view of a lock, without its value. `lock` is `None` if the lock has no state.
    pub(crate) fn lock_view(
        &self,
        name: &LockName,
        lock: Option<&Lock>,
        holders_max: usize,
        waiters_max: usize,
    ) -> LockView {
        // A lock without state is not stored. It appears as a free lock that has no revision.
        let revision = lock.map(|lock| lock.revision);
        let lock = lock.unwrap_or(Lock::free());

        // `line` is the order of service, which differs from that of the queue under a freeze.
        let mut waiters = Vec::new();
        for (lease_id, position) in self.line(lock).take(waiters_max).zip(1_u64..) {
            waiters.extend(self.waiter(lease_id, position));
        }

        LockView {
            name: name.clone(),
            holders: self.holders(lock, holders_max),
            holder_count: count(lock.holders.len()),
            waiters,
            queue_length: count(lock.queue.len()),
            last_token: lock.last_token(),
            token_ceiling: self.token_ceiling(),
            revision,
            now: self.now(),
            closed_until: lock.extras().closed_until,
            value: None,
        }
    }

    /// At most `max` holders in token order.
    pub(crate) fn holders(&self, lock: &Lock, max: usize) -> Vec<Holder> {
        let holders = self.table().holders(lock).take(max);
        holders.filter_map(|(_, lease_id)| self.holder(lease_id)).collect()
    }

    /// A held lease, as other clients see it; `None` if the lease waits or has ended.
    pub(crate) fn holder(&self, lease_id: LeaseId) -> Option<Holder> {
        // Several leases of a named holder can share a grant. Others see the one that outlives the
        // holder's running commands, if there is one.
        let lease = self.visible_lease(self.leases().get(&lease_id)?);
        let LeaseState::Held(held) = &lease.state else { return None };
        let session = lease.session_id().and_then(|session_id| self.sessions().get(session_id));

        // A renewal of the session or the named holder does not update each of its leases. The
        // holder's TTL applies only to its persistent leases, which outlive their client.
        let mut renewed_at = held.renewed_at;
        if let Some(session) = session {
            renewed_at = renewed_at.max(session.renewed_at);
        }
        if let Some(named_holder) = self.ttl_holder(lease) {
            renewed_at = renewed_at.max(named_holder.row.renewed_at);
        }

        // The lease also expires with its session or named holder.
        let shared_deadline = match session {
            Some(session) => Some(session.deadline),
            None => self.persists_until(lease),
        };

        Some(Holder {
            owner: lease.owner.clone(),
            mode: lease.mode,
            token: held.token,
            granted_at: held.granted_at,
            since_wall_ms: held.since_wall_ms,
            renewed_at,
            deadline: earlier(lease.deadline(), shared_deadline),
            metadata: lease.metadata.clone(),
            in_session: lease.session_id().is_some(),
        })
    }

    /// A waiting lease, as other clients see it; `None` if the lease is held or has ended.
    pub(crate) fn waiter(&self, lease_id: LeaseId, position: u64) -> Option<WaiterView> {
        let lease = self.leases().get(&lease_id)?;
        if lease.token().is_some() {
            return None;
        }

        // Only the first lease of a multi-lock request records whether its client is connected.
        let is_attached =
            lease.is_background() || self.table().attached.contains(&self.representative(lease_id));
        Some(WaiterView {
            owner: lease.owner.clone(),
            mode: lease.mode,
            position,
            waiting_ms: self.now().ms_since(lease.acquired_at),
            is_attached,
            metadata: lease.metadata.clone(),
        })
    }

    /// The queue position of a waiter, starting at 1; 0 for a held lease.
    pub(crate) fn position_of(&self, lease: &Lease) -> u64 {
        let LeaseState::Waiting(waiting) = &lease.state else { return 0 };
        let Some(lock) = self.locks().get(&lease.name) else { return 0 };
        self.position(lock, waiting.ticket)
    }

    /// A held lease, as its holder sees it; `None` if the lease waits or has ended.
    pub(crate) fn grant(&self, lease_id: LeaseId) -> Option<Box<Grant>> {
        self.grant_of_lease(lease_id, self.leases().get(&lease_id)?)
    }

    /// The grant of a lease that holds its lock.
    pub(crate) fn grant_of_lease(&self, lease_id: LeaseId, lease: &Lease) -> Option<Box<Grant>> {
        let LeaseState::Held(held) = &lease.state else { return None };

        // A lease without its own TTL may expire with its session or named holder, whose deadline
        // is `shared_deadline`.
        let (ttl_ms, shared_deadline) = match lease.lifetime {
            LeaseLifetime::Ttl(ttl) => (Some(ttl.ms()), None),
            // A lease with a payload, such as a Redis key, stores its TTL with that payload.
            LeaseLifetime::Forever => {
                let ttl_ms = match lease.attached() {
                    Some(attached) => attached.ttl.map(PayloadTtl::ms),
                    None => self.holder_ttl(lease).map(HolderTtl::ms),
                };
                (ttl_ms, self.persists_until(lease))
            }
            LeaseLifetime::Session(session_id) => match self.sessions().get(session_id) {
                Some(session) => (Some(session.ttl.ms()), Some(session.deadline)),
                None => (None, None),
            },
        };

        Some(Box::new(Grant {
            lease_id,
            name: lease.name.clone(),
            mode: lease.mode,
            owner: lease.owner.clone(),
            token: held.token,
            session_id: lease.session_id(),
            ttl_ms,
            granted_at: held.granted_at,
            waited_ms: held.granted_at.ms_since(lease.acquired_at),
            deadline: earlier(lease.deadline(), shared_deadline),
            metadata: lease.metadata.clone(),
        }))
    }
}
