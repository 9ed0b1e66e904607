//! Charges client connections to their users, and decides which one is closed when there are too
//! many.
//!
//! A client that leaks connections must not lock other clients out. The node therefore keeps one
//! [`ConnectionTable`] for all its listeners. A connection is charged to the identity that last
//! authenticated on it, and until then to its source address. Both are *users*.
//!
//! | When | The node evicts the longest-idle connection of | If there is none |
//! |---|---|---|
//! | a connection arrives at a full listener | the largest user that has an idle one | the new connection is over the limit |
//! | an identity authenticates at its quota | that identity | the same |
//! | an identity authenticates beyond its share | the largest user that has an idle one, and is at least as large | the same |
//!
//! A connection is idle while it has no request, stream or subscription. Busy connections are never
//! evicted, but the share keeps one identity's waits and streams from filling the listener.
//!
//! A connection that is *over the limit* no longer counts, and is closed within a second. Until
//! then, `ConnectionSlot::charge_to` fails, and the protocol serves only the requests that must
//! never be locked out: health probes, renewals, releases and administration.
//!
//! A request touches only its own [`ConnectionSlot`]. The table is locked when a connection opens,
//! closes or changes its credential, and by the periodic `ConnectionLimit::sweep`.
//!
//! An eviction scans the table, because an LRU list would need a shared lock for every request.
//! Revoked credentials are looked for periodically, so that writes wake no idle connection. Only
//! their idle connections are closed, because a proxy may be using a busy one for another identity.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use oarlock_core::query::utilization::LimitUsage;
use oarlock_service::access::caller::Caller;
use oarlock_service::identity::accounts::{Charge, Resource, is_within_share};
use oarlock_service::rpc::error::ServiceError;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

/// Time that a new connection over the limit gets to send its request.
const OVER_LIMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of a listener's connections that are over the limit but still open, which bounds
/// its file descriptors.
///
/// When there is another one, the oldest is aborted. A health probe completes within milliseconds,
/// so a flood of connections cannot lock it out.
const OVER_LIMIT_MAX: usize = 64;
/// Minimum time between two warnings about one listener.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// Number of times that an eviction selects a connection. The selected one may become busy.
const EVICTION_ATTEMPTS: usize = 3;
/// The bit of [`SlotState::activity`] that marks a connection as over the limit.
const OVER_LIMIT: u32 = 1 << 31;

/// The open client connections of a node, by listener and user. Clones share the state.
#[derive(Clone, Default)]
pub struct ConnectionTable(Arc<Mutex<Vec<ListenerConnections>>>);

/// The connection limit of one listener, as a handle to its part of the [`ConnectionTable`].
#[derive(Clone)]
pub struct ConnectionLimit {
    table: ConnectionTable,
    index: usize,
}

/// The connections of one listener.
struct ListenerConnections {
    /// The name of the limit in metrics and in the log.
    label: &'static str,
    limit: usize,
    /// The number of connections in `users`.
    open: usize,
    users: BTreeMap<User, UserConnections>,
    /// The connections that are over the limit, oldest first.
    over_limit: VecDeque<ConnectionSlot>,
    next_id: u64,
    next_warning: Instant,
}

/// The connections of one user at one listener, by id.
type UserConnections = BTreeMap<u64, (ConnectionSlot, Charge)>;

/// The party to which a connection is charged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum User {
    Identity(String),
    /// The source address of connections on which nobody has authenticated.
    Address(IpAddr),
}

/// One connection's entry in the [`ConnectionTable`]. Clones share the state. The default belongs
/// to no table, and rejects no request.
#[derive(Clone)]
pub struct ConnectionSlot(Arc<SlotState>);

struct SlotState {
    limit: Option<ConnectionLimit>,
    id: u64,
    address: IpAddr,
    accepted_at: Instant,
    /// The number of requests and subscriptions in progress, and the [`OVER_LIMIT`] bit. They share
    /// a word so that a request either prevents an eviction or sees it.
    activity: AtomicU32,
    /// Nanoseconds from `accepted_at` to the end of the last request, or 0 before the first.
    last_used_ns: AtomicU64,
    /// The caller that last authenticated. It changes only while the table is locked.
    caller: Mutex<Caller>,
    /// When a connection over the limit must close, and the error for its requests until then.
    closing: OnceLock<(Instant, ServiceError)>,
    closing_signal: Notify,
    task: OnceLock<AbortHandle>,
}

/// Removes a connection from the table when it is dropped.
pub(super) struct SlotGuard(pub(super) ConnectionSlot);

/// Keeps a connection from being evicted until it is dropped.
pub(crate) struct BusyGuard(ConnectionSlot);

impl ConnectionTable {
    /// Adds a listener that may have `limit` open connections. Each costs a task, a file descriptor
    /// and about 20 KiB. `label` names the limit in metrics.
    pub fn add_listener(&self, label: &'static str, limit: usize) -> ConnectionLimit {
        let mut listeners = self.listeners();
        listeners.push(ListenerConnections {
            label,
            limit,
            open: 0,
            users: BTreeMap::new(),
            over_limit: VecDeque::new(),
            next_id: 0,
            next_warning: Instant::now(),
        });
        ConnectionLimit { table: self.clone(), index: listeners.len() - 1 }
    }

    /// Returns the utilization of each listener's limit, by label.
    pub fn utilization(&self) -> Vec<(&'static str, LimitUsage)> {
        self.listeners()
            .iter()
            .map(|listener| (listener.label, LimitUsage::of(listener.open, listener.limit)))
            .collect()
    }

    fn listeners(&self) -> MutexGuard<'_, Vec<ListenerConnections>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ConnectionLimit {
    /// Adds a connection that was just accepted. If the listener is full, this evicts an idle
    /// connection, or else returns a slot that is over the limit.
    pub(super) fn accept(&self, address: IpAddr) -> SlotGuard {
        let mut listeners = self.table.listeners();
        let listener = &mut listeners[self.index];
        listener.next_id += 1;
        let slot = ConnectionSlot::new(Some(self.clone()), listener.next_id, address);

        let is_full = listener.open >= listener.limit;
        if is_full {
            listener.warn_of_largest_user();
        }

        // The connection has no identity yet, so it is charged to no account.
        let has_capacity = !is_full || listener.evict_from_largest_user(0);
        if has_capacity {
            listener.insert(&slot, Charge::default());
        } else {
            listener.put_over_limit(&slot, OVER_LIMIT_TIMEOUT, connections_full());
        }
        SlotGuard(slot)
    }

    /// Evicts the idle connections whose credential is no longer valid, and those beyond a quota
    /// that was lowered.
    ///
    /// A busy connection is left for a later sweep. Behind a proxy, it may be serving another
    /// identity, and the waits and streams of a revoked credential end by themselves.
    pub(super) fn sweep(&self, is_valid: impl Fn(&Caller) -> bool) {
        let mut listeners = self.table.listeners();
        let listener = &mut listeners[self.index];

        let mut candidates = Vec::new();
        let mut last_allowed = Caller::default();
        for (user, connections) in &listener.users {
            // An address has neither a credential nor a quota.
            let User::Identity(_) = user else { continue };

            for (slot, _) in connections.values() {
                // A slot stores the caller that last used its connection. That is usually the same
                // for all connections of an identity, and one check is then enough.
                let caller = slot.caller();
                if caller.is_same(&last_allowed) {
                    continue;
                }

                // The 0 checks the current usage, without an additional connection.
                let is_revoked = !is_valid(&caller);
                if is_revoked || exceeds_quota(&caller, 0) {
                    candidates.push((slot.clone(), is_revoked));
                } else {
                    last_allowed = caller.clone();
                }
            }
        }

        // The longest-idle connections go first. Each eviction lowers the usage of its identity, so
        // the quota is checked again.
        candidates.sort_by_cached_key(|(slot, _)| slot.idle_since());
        for (slot, is_revoked) in candidates {
            // Both calls close an idle connection. Only `evict` counts as a rejection in the
            // account of the identity. The error is a retryable `Overloaded`, because the next
            // request may have a valid credential.
            if is_revoked {
                let reason = "the credential that last used this connection expired or was \
                              revoked; retry on a new connection";
                listener.close_if_idle(&slot, ServiceError::Overloaded(reason.to_owned()));
            } else if exceeds_quota(&slot.last_caller(), 0) {
                listener.evict(&slot);
            }
        }
    }

    /// Charges a connection to a caller that has authenticated on it.
    fn charge(&self, slot: &ConnectionSlot, caller: &Caller) -> Result<(), ServiceError> {
        // An anonymous caller does not change the user to which the connection is charged.
        let Some(account) = caller.account() else { return Ok(()) };

        // A connection goes over the limit only while the table is locked, so this check is final.
        let mut listeners = self.table.listeners();
        slot.check_limit()?;

        // The identity already pays for this connection, so only the credential changes.
        let user = User::Identity(account.name().to_owned());
        let former_user = slot.user();
        if former_user == user {
            *slot.caller() = caller.clone();
            return Ok(());
        }

        // At its quota or beyond its fair share of the listener, the identity can only replace an
        // idle connection: at the quota its own, and otherwise that of a user who has at least as
        // many. `open` already includes this connection.
        let listener = &mut listeners[self.index];
        let usage_of_others = LimitUsage::of(listener.open - 1, listener.limit);
        let has_evicted = if exceeds_quota(caller, 1) {
            evict_from_identity(&mut listeners, &user)
        } else if is_within_share(account.used(Resource::Connections), 1, usage_of_others) {
            false
        } else {
            let own_connections = listener.users.get(&user).map_or(0, BTreeMap::len);
            listener.evict_from_largest_user(own_connections)
        };

        // An eviction has made room, so the limits are not checked again. Without one, `charge`
        // rejects a connection beyond the quota or the share.
        let charge_result = if has_evicted {
            let (charge, _held_before) = account.hold(Resource::Connections, 1);
            Ok(charge)
        } else {
            caller.charge(Resource::Connections, usage_of_others)
        };

        let listener = &mut listeners[self.index];
        let charge = match charge_result {
            Ok(charge) => charge,
            Err(error) => {
                // A connection that no identity has used yet is closed soon. One that a proxy
                // shares with another identity stays open for that identity.
                if matches!(former_user, User::Address(_)) {
                    listener.remove(slot);
                    listener.put_over_limit(slot, OVER_LIMIT_TIMEOUT, error.clone());
                }
                return Err(error);
            }
        };

        // The table finds a slot by its caller, so the slot is removed before the caller changes.
        listener.remove(slot);
        *slot.caller() = caller.clone();
        listener.insert(slot, charge);
        Ok(())
    }
}

/// Whether the caller's identity would exceed its quota with `additional` connections.
fn exceeds_quota(caller: &Caller, additional: u64) -> bool {
    let Some(quota) = caller.quota(Resource::Connections) else { return false };
    let Some(account) = caller.account() else { return false };
    account.used(Resource::Connections) + additional > u64::from(quota)
}

/// Evicts the longest-idle connection of an identity. The quota covers all listeners, so this does
/// too. Returns false if the identity has no idle connection.
fn evict_from_identity(listeners: &mut [ListenerConnections], user: &User) -> bool {
    // The selected connection may start a request before it is evicted.
    for _ in 0..EVICTION_ATTEMPTS {
        let candidates = listeners.iter_mut().filter_map(|listener| {
            let (idle_since, slot) = longest_idle(listener.users.get(user)?)?;
            Some((idle_since, slot.clone(), listener))
        });
        let oldest = candidates.min_by_key(|(idle_since, ..)| *idle_since);

        if let Some((_, slot, listener)) = oldest
            && listener.evict(&slot)
        {
            return true;
        }
    }
    false
}

fn longest_idle(connections: &UserConnections) -> Option<(Instant, &ConnectionSlot)> {
    let idle = connections.values().filter_map(|(slot, _)| Some((slot.idle_since()?, slot)));
    idle.min_by_key(|(since, _)| *since)
}

/// The error for a request on a connection for which the listener has no capacity.
fn connections_full() -> ServiceError {
    ServiceError::Overloaded("this node has too many open connections; try another node".to_owned())
}

impl ListenerConnections {
    fn insert(&mut self, slot: &ConnectionSlot, charge: Charge) {
        self.users.entry(slot.user()).or_default().insert(slot.0.id, (slot.clone(), charge));
        self.open += 1;
    }

    /// Removes a connection that is not over the limit.
    fn remove(&mut self, slot: &ConnectionSlot) {
        let user = slot.user();
        let Some(connections) = self.users.get_mut(&user) else { return };
        self.open -= usize::from(connections.remove(&slot.0.id).is_some());
        if connections.is_empty() {
            self.users.remove(&user);
        }
    }

    /// Evicts the longest-idle connection of the largest user that has an idle one. Users with fewer
    /// than `size_min` connections are spared. Returns false if there is no such connection.
    fn evict_from_largest_user(&mut self, size_min: usize) -> bool {
        // The selected connection may start a request before it is evicted.
        for _ in 0..EVICTION_ATTEMPTS {
            if let Some(slot) = self.eviction_candidate(size_min)
                && self.evict(&slot)
            {
                return true;
            }
        }
        false
    }

    /// Selects the connection for [`Self::evict_from_largest_user`].
    fn eviction_candidate(&self, size_min: usize) -> Option<ConnectionSlot> {
        let large_users = self.users.values().filter(|connections| connections.len() >= size_min);
        let candidates = large_users.filter_map(|connections| {
            let (idle_since, slot) = longest_idle(connections)?;
            Some((connections.len(), idle_since, slot))
        });

        // The largest user loses a connection. Among users of one size, the idle time decides.
        let (_, _, slot) =
            candidates.min_by_key(|(size, idle_since, _)| (Reverse(*size), *idle_since))?;
        Some(slot.clone())
    }

    /// Closes a connection to make room, and records that in its user's account. Returns false if
    /// the connection is busy.
    fn evict(&mut self, slot: &ConnectionSlot) -> bool {
        let is_evicted = self.close_if_idle(slot, connections_full());
        if is_evicted && let Some(account) = slot.last_caller().account() {
            account.record_rejection(Resource::Connections);
        }
        is_evicted
    }

    /// Puts a connection over the limit, with this error for its further requests. Returns false if
    /// the connection is busy, or is over the limit already.
    fn close_if_idle(&mut self, slot: &ConnectionSlot, error: ServiceError) -> bool {
        // One atomic operation, so that a request that starts now either prevents this or sees it.
        let SlotState { activity, last_used_ns, accepted_at, .. } = &*slot.0;
        if activity.compare_exchange(0, OVER_LIMIT, Ordering::AcqRel, Ordering::Acquire).is_err() {
            return false;
        }

        // The first request of a new connection is probably on its way, and deserves a response.
        let is_unused = last_used_ns.load(Ordering::Relaxed) == 0;
        let delay = if is_unused {
            (*accepted_at + OVER_LIMIT_TIMEOUT).saturating_duration_since(Instant::now())
        } else {
            Duration::ZERO
        };

        self.remove(slot);
        self.put_over_limit(slot, delay, error);
        true
    }

    /// Makes a connection that is not in `users` close after `delay`.
    fn put_over_limit(&mut self, slot: &ConnectionSlot, delay: Duration, error: ServiceError) {
        slot.0.closing.get_or_init(|| (Instant::now() + delay, error));
        slot.0.activity.fetch_or(OVER_LIMIT, Ordering::AcqRel);
        slot.0.closing_signal.notify_waiters();

        // These connections no longer count toward the limit, but each still has a file descriptor.
        if self.over_limit.len() >= OVER_LIMIT_MAX
            && let Some(oldest) = self.over_limit.pop_front()
            && let Some(task) = oldest.0.task.get()
        {
            task.abort();
        }
        self.over_limit.push_back(slot.clone());
    }

    fn warn_of_largest_user(&mut self) {
        let now = Instant::now();
        if now < self.next_warning {
            return;
        }
        self.next_warning = now + WARNING_INTERVAL;

        let largest = self.users.iter().max_by_key(|(_, connections)| connections.len());
        let Some((user, connections)) = largest else { return };
        tracing::warn!(
            limit = self.label,
            max = self.limit,
            largest_user = %user,
            its_connections = connections.len(),
            "a listener is at its connection limit; it closes idle connections of the largest \
             user, and rejects new connections if all are busy"
        );
    }
}

impl ConnectionSlot {
    fn new(limit: Option<ConnectionLimit>, id: u64, address: IpAddr) -> Self {
        Self(Arc::new(SlotState {
            limit,
            id,
            address: address.to_canonical(),
            accepted_at: Instant::now(),
            activity: AtomicU32::new(0),
            last_used_ns: AtomicU64::new(0),
            caller: Mutex::default(),
            closing: OnceLock::new(),
            closing_signal: Notify::new(),
            task: OnceLock::new(),
        }))
    }

    /// Sets the task that is aborted if the connection is over the limit and too slow to close.
    pub(super) fn set_task(&self, task: AbortHandle) {
        self.0.task.get_or_init(|| task);
    }

    /// Charges the connection to the caller of a request, unless the caller is anonymous. Fails if
    /// the connection is over the limit, or if the caller may not have another one.
    pub(crate) fn charge_to(&self, caller: &Caller) -> Result<(), ServiceError> {
        self.check_limit()?;

        // Most requests have the same caller as the previous one, and need not lock the table.
        if caller.account().is_none() || self.caller().is_same(caller) {
            return Ok(());
        }
        match &self.0.limit {
            Some(limit) => limit.charge(self, caller),
            None => Ok(()),
        }
    }

    /// Fails if the connection is over the limit.
    pub(crate) fn check_limit(&self) -> Result<(), ServiceError> {
        if !self.is_over_limit() {
            return Ok(());
        }
        match self.0.closing.get() {
            Some((_, error)) => Err(error.clone()),
            // An eviction sets the bit just before it stores the error.
            None => Err(connections_full()),
        }
    }

    /// Whether the next sweep closes the connection, because its credential is no longer valid.
    pub(crate) fn is_revoked(&self, is_valid: impl Fn(&Caller) -> bool) -> bool {
        matches!(self.user(), User::Identity(_)) && !is_valid(&self.last_caller())
    }

    pub(crate) fn is_over_limit(&self) -> bool {
        self.0.activity.load(Ordering::Acquire) & OVER_LIMIT != 0
    }

    /// Waits until the connection is over the limit and must close.
    pub(super) async fn expired(&self) {
        loop {
            // Register before the check, so that a signal right after the check is not missed.
            let signal = self.0.closing_signal.notified();
            match self.0.closing.get() {
                Some((deadline, _)) if *deadline <= Instant::now() => return,
                // Boxed to keep this future small: every connection has one.
                Some((deadline, _)) => return Box::pin(sleep_until(*deadline)).await,
                None => signal.await,
            }
        }
    }

    /// Marks the connection as busy, until a matching call of [`Self::end_activity`].
    pub(super) fn start_activity(&self) {
        self.0.activity.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn end_activity(&self) {
        let age = Instant::now().saturating_duration_since(self.0.accepted_at);
        let age_ns = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
        // The value 0 is reserved for a connection that has had no request.
        self.0.last_used_ns.store(age_ns.max(1), Ordering::Relaxed);
        self.0.activity.fetch_sub(1, Ordering::AcqRel);
    }

    /// Marks the connection as busy until the guard is dropped.
    pub(crate) fn keep_busy(&self) -> BusyGuard {
        self.start_activity();
        BusyGuard(self.clone())
    }

    /// Returns `None` while the connection is busy.
    fn idle_since(&self) -> Option<Instant> {
        if self.0.activity.load(Ordering::Acquire) != 0 {
            return None;
        }
        let last_used = Duration::from_nanos(self.0.last_used_ns.load(Ordering::Relaxed));
        Some(self.0.accepted_at + last_used)
    }

    fn user(&self) -> User {
        match self.caller().credential_name() {
            Some(name) => User::Identity(name.to_owned()),
            None => User::Address(self.0.address),
        }
    }

    fn last_caller(&self) -> Caller {
        self.caller().clone()
    }

    fn caller(&self) -> MutexGuard<'_, Caller> {
        self.0.caller.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for ConnectionSlot {
    fn default() -> Self {
        Self::new(None, 0, Ipv4Addr::UNSPECIFIED.into())
    }
}

impl fmt::Debug for ConnectionSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionSlot").field("id", &self.0.id).finish_non_exhaustive()
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Identity(name) => name.fmt(f),
            Self::Address(address) => address.fmt(f),
        }
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        let Self(slot) = self;
        let Some(ConnectionLimit { table, index }) = &slot.0.limit else { return };
        let listener = &mut table.listeners()[*index];
        if slot.is_over_limit() {
            listener.over_limit.retain(|other| other.0.id != slot.0.id);
        } else {
            listener.remove(slot);
        }
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.end_activity();
    }
}
