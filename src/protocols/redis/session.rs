//! Per-connection state, and the state that all connections of a listener share.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::ids::{LeaseId, LockName, Owner};
use oarlock_core::query::KeyView;
use oarlock_core::timing::REDIS_DEADLINE;
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::access::PresentedCredential;
use oarlock_service::access::caller::Caller;
use oarlock_service::gateway::streams::recent_events::Cursor;
use oarlock_service::identity::auth::permission::{Action, Scope};
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;

use super::arguments::is;
use super::clients::peer_queries::query_handler;
use super::clients::pop_queues::PopQueues;
use super::clients::registry::{ClientInfo, ClientRegistry, RegisteredClient, RegistrationGuard};
use super::clients::subscribe::{SubscriberCounts, Subscription};
use super::output::Output;
use super::parse::RawCommand;
use super::plans::commands::{Context, LeaseIds};
use super::reply::{Reply, RespVersion};
use super::script::Script;
use crate::net::connections::BusyGuard;
use crate::net::disconnect::Client;
use crate::net::owner::{owner, with_subject};
use crate::net::protocol::Peer;

/// Capacity of each [`LruCache`].
const CACHE_ENTRIES_MAX: usize = 1_000;

/// Bit position of the node id within a client id. It is low enough for JSON parsers to represent
/// client ids exactly.
const NODE_ID_SHIFT: u32 = 40;

/// The largest SCAN cursor. Clients in JavaScript and Lua can represent it exactly.
const CURSOR_MAX: u128 = 1 << 52;

/// State that all Redis connections of a listener share, such as the lock service and the SCAN
/// cursors.
pub(super) struct ListenerState {
    pub(super) service: Arc<Service>,
    /// Monotonic clock for request quotas and latency metrics.
    pub(super) clock: Stopwatch,
    next_id: AtomicI64,
    /// Maps each SCAN cursor to the last lock name that it covered.
    pub(super) cursors: LruCache<u64, LockName>,
    /// Scripts by SHA-1 digest.
    pub(super) scripts: LruCache<String, Script>,
    pub(super) subscribers: Arc<SubscriberCounts>,
    pub(super) clients: Arc<ClientRegistry>,
    pub(super) pop_queues: PopQueues,
}

impl ListenerState {
    pub(super) fn new(service: Arc<Service>) -> Self {
        let subscribers = Arc::default();
        let clients = Arc::default();
        service.on_client_query(query_handler(&subscribers, &clients));

        // Client ids include the node id, so that CLIENT KILL can address a client of another node.
        let id_base = i64::try_from(service.status().node_id).unwrap_or_default() << NODE_ID_SHIFT;
        Self {
            service,
            clock: Stopwatch::start(),
            next_id: AtomicI64::new(id_base + 1),
            cursors: LruCache::default(),
            scripts: LruCache::default(),
            subscribers,
            clients,
            pop_queues: PopQueues::default(),
        }
    }

    /// Returns a new SCAN cursor, which is never 0. It is random, so that another node or a later
    /// process does not mistake it for one of its own, and skip keys.
    pub(super) fn new_cursor(&self) -> u64 {
        let random = self.service.mint_lease_id().0 % CURSOR_MAX;
        u64::try_from(random).unwrap_or_default() + 1
    }
}

/// A bounded map that evicts the least recently used entry. It holds only data whose loss clients
/// can recover from: scripts and SCAN cursors.
#[derive(Debug)]
pub(super) struct LruCache<K, V>(Mutex<LruEntries<K, V>>);

/// The mutex-protected contents of `LruCache`, which stores the Lua scripts and SCAN cursors of
/// Redis clients. A counter orders the entries by last use for eviction.
#[derive(Debug)]
struct LruEntries<K, V> {
    /// Each value is stored with the value of `uses` at its last access.
    by_key: BTreeMap<K, (u64, V)>,
    uses: u64,
}

impl<K, V> Default for LruCache<K, V> {
    fn default() -> Self {
        Self(Mutex::new(LruEntries { by_key: BTreeMap::new(), uses: 0 }))
    }
}

impl<K: Ord + Clone, V: Clone> LruCache<K, V> {
    pub(super) fn insert(&self, key: K, value: V) {
        let LruEntries { by_key, uses } = &mut *self.entries();
        *uses += 1;
        by_key.insert(key, (*uses, value));

        if by_key.len() > CACHE_ENTRIES_MAX {
            let oldest = by_key.iter().min_by_key(|(_, (last_use, _))| *last_use);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                by_key.remove(&oldest);
            }
        }
    }

    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let LruEntries { by_key, uses } = &mut *self.entries();
        let (last_use, value) = by_key.get_mut(key)?;
        *uses += 1;
        *last_use = *uses;
        Some(value.clone())
    }

    pub(super) fn clear(&self) {
        self.entries().by_key.clear();
    }

    fn entries(&self) -> MutexGuard<'_, LruEntries<K, V>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The transaction state of one Redis connection: the commands queued since MULTI, and the watched
/// keys that must be unchanged at EXEC.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    pub(super) queue: Option<CommandQueue>,
    pub(super) watched: BTreeMap<LockName, KeyView>,
    /// Follows the grants of the watched keys that were missing.
    pub(super) grants_of_missing: Option<Cursor>,
    /// Set if a WATCH has failed, for example at a quota. EXEC then replies as if a key had changed.
    /// WATCH cannot fail in Redis, so some clients ignore its reply.
    pub(super) has_failed_watch: bool,
}

/// The commands that a Redis connection has queued since MULTI, to be run atomically by EXEC.
#[derive(Debug, Default)]
pub(super) struct CommandQueue {
    pub(super) requests: Vec<RawCommand>,
    pub(super) bytes: usize,
    /// Set if a command was rejected while queueing. EXEC then aborts the transaction.
    pub(super) has_error: bool,
}

/// The state of one Redis connection. This is unrelated to oarlock sessions, which group leases.
pub(super) struct Session {
    pub(super) shared: Arc<ListenerState>,
    /// Caller, deadline and cancellation for the service requests of this connection.
    pub(super) request: RequestContext,
    pub(super) client: Client,
    /// True once the client has presented a valid credential.
    is_authenticated: bool,
    pub(super) peer: Peer,
    pub(super) id: i64,
    /// Makes `info` visible to other clients, until the connection closes.
    registration: RegistrationGuard,
    pub(super) info: ClientInfo,
    /// The owner that is displayed for this client's locks.
    owner: Owner,
    pub(super) subscription: Option<Subscription>,
    /// Keeps the connection of a subscriber from being evicted as idle.
    subscriber_guard: Option<BusyGuard>,
    pub(super) transaction: Transaction,
    /// Start time of the current batch, on [`ListenerState::clock`].
    pub(super) started: Duration,
    /// Set by QUIT: the connection closes after the current reply.
    pub(super) is_closing: bool,
    /// Set once the client has accessed a key or run a script, which ends its handshake.
    pub(super) has_started_work: bool,
    /// See [`Self::withholds`].
    is_interrupted: AtomicBool,
}

impl LeaseIds for Session {
    fn mint(&self) -> LeaseId {
        self.shared.service.mint_lease_id()
    }
}

impl Session {
    /// Creates the state of a new connection, and registers it for CLIENT LIST.
    pub(super) async fn new(shared: Arc<ListenerState>, peer: Peer) -> Self {
        let id = shared.next_id.fetch_add(1, Ordering::Relaxed);
        // `client` tracks disconnects and process pauses, after which a command may be obsolete.
        let client = Client::new(&shared.service.pauses, &peer);
        let mut session = Self {
            owner: owner("redis client", Some(peer.address)),
            registration: shared.clients.add(id, peer.address, peer.local_address, client.clone()),
            // The caller is anonymous at first. The deadline is shorter than the timeout of common
            // clients, so that they get an error which they retry.
            request: client.request(Caller::default()).within(REDIS_DEADLINE),
            client,
            is_authenticated: false,
            id,
            info: ClientInfo::default(),
            subscription: None,
            subscriber_guard: None,
            transaction: Transaction::default(),
            started: Duration::ZERO,
            is_closing: false,
            // The first key access or script sets this. Until then, the client may be in its
            // handshake, which a stopping node gives time to finish.
            has_started_work: false,
            is_interrupted: AtomicBool::new(false),
            shared,
            peer,
        };

        // This authenticates a client that has presented a certificate.
        session.reset().await;
        session
    }

    /// Returns this client's entry in the registry.
    pub(super) fn registration(&self) -> &Arc<RegisteredClient> {
        &self.registration.0
    }

    /// Copies this client's current state to the registry, for CLIENT LIST, and to the connection
    /// table.
    pub(super) fn update_registry(&mut self) {
        self.subscriber_guard = self.subscription.is_some().then(|| self.peer.slot.keep_busy());
        self.info.topics = self.subscription.as_ref().map_or((0, 0), Subscription::count);
        self.registration().change(self.info.clone());
    }

    /// Restores the initial state of the connection, as RESET does. The library name is kept.
    pub(super) async fn reset(&mut self) {
        self.info = ClientInfo { library: self.info.library.take(), ..ClientInfo::default() };
        self.request.caller = Caller::default();
        self.is_authenticated = false;
        self.subscription = None;
        self.transaction = Transaction::default();
        if let Some(certificate) = self.peer.certificate.clone() {
            // If the certificate matches no credential, the client can still authenticate with a
            // token.
            let _ = self.identify(PresentedCredential::Certificate(&certificate)).await;
        }
        self.update_owner();
    }

    /// Authenticates the client, and charges the connection to it.
    ///
    /// This succeeds even if the identity may not have another connection, because the client may
    /// have come to renew a lock. The connection then closes after a second.
    pub(super) async fn identify(
        &mut self,
        credential: PresentedCredential<'_>,
    ) -> Result<(), ServiceError> {
        let action = format!("AUTH from {}", self.peer.address);
        let caller = self.shared.service.authenticate(credential, &action).await?;

        // An expired JWT may only continue running work. Redis commands carry no lease id, so none
        // of them could prove that it does.
        caller.require_current()?;

        // If the identity has too many connections, a new one is marked as over the limit, and may
        // be used until it closes. A connection on which another identity has authenticated is not
        // marked: it stays open for that identity, and this caller is rejected.
        if let Err(error) = self.peer.slot.charge_to(&caller)
            && !self.peer.slot.is_over_limit()
        {
            return Err(error);
        }
        self.request.caller = caller;
        // Without access control, every credential passes, which proves nothing.
        self.is_authenticated = self.shared.service.requires_credentials();
        self.update_owner();
        Ok(())
    }

    /// Rejects a command that would wait on a connection that is over the limit and about to close.
    pub(super) fn reject_over_limit(&self, request: &[Bytes]) -> Option<Reply> {
        const WAITING: [&str; 6] =
            ["SUBSCRIBE", "PSUBSCRIBE", "BLPOP", "BRPOP", "BLMOVE", "BRPOPLPUSH"];

        let Err(error) = self.peer.slot.check_limit() else { return None };
        let name = request.first()?;
        let would_wait = WAITING.iter().any(|waiting| is(name, waiting));
        would_wait.then(|| error.into())
    }

    /// Checks that the caller has this permission for the whole `redis/` prefix.
    pub(super) fn permit(&self, action: Action) -> Result<(), Reply> {
        Ok(self.shared.service.permit(&self.request.caller, action, Scope::Prefix("redis/"))?)
    }

    /// Whether the client is subscribed in RESP2, where a reply looks like a message.
    pub(super) fn is_resp2_subscriber(&self) -> bool {
        self.subscription.is_some() && self.info.version == RespVersion::Resp2
    }

    /// Returns true if the client must authenticate before it can run commands.
    pub(super) fn must_authenticate(&self) -> bool {
        !self.is_authenticated && self.shared.service.requires_credentials()
    }

    /// Handles a command that starts or discards a transaction, or is queued in one. Returns `None`
    /// if the command should be dispatched normally.
    ///
    /// That includes commands of an unauthenticated client or a RESP2 subscriber, which normal
    /// dispatch rejects.
    pub(super) fn intercept_for_transaction(&mut self, request: &[Bytes]) -> Option<Reply> {
        if self.must_authenticate() || self.is_resp2_subscriber() {
            return None;
        }
        self.transaction.intercept(request)
    }

    pub(super) fn set_name(&mut self, name: &Bytes) {
        self.info.name = if name.is_empty() { None } else { Some(name.clone()) };
        self.update_owner();
    }

    pub(super) fn set_library(&mut self, library: &Bytes) {
        self.info.library = Some(library.clone());
        self.update_owner();
    }

    /// Waits for messages on the client's subscriptions and appends them to `out`. Never returns if
    /// there is no subscription. An error gives the reason why the subscription ended.
    pub(super) async fn messages(&mut self, out: &mut Output) -> Result<(), &'static str> {
        match &mut self.subscription {
            Some(subscription) => subscription.next(self.info.version, out).await,
            None => std::future::pending().await,
        }
    }

    /// Whether a stopping node can close the connection without breaking a transaction, or failing
    /// a client that has connected for a single command, as redis-cli does.
    pub(super) fn is_at_rest(&self) -> bool {
        let Transaction { queue, watched, .. } = &self.transaction;
        self.has_started_work && queue.is_none() && watched.is_empty()
    }

    /// Whether this reply must not be sent, because the shutdown has rejected its command or an
    /// earlier one. The connection closes instead, so that the client resends the command.
    pub(super) fn withholds(&self, reply: &Reply) -> bool {
        if matches!(reply, Reply::Error(_))
            && self.shared.service.is_stopping()
            && *reply == Reply::from(ServiceError::ShuttingDown)
        {
            self.interrupt();
        }
        self.is_interrupted()
    }

    /// Withholds the reply to the current command, and closes the connection.
    pub(super) fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Relaxed);
    }

    /// Whether a reply was withheld, after which no further command may run.
    pub(super) fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }

    /// Records that the client disconnected before reading its last replies.
    pub(super) fn report_unread_replies(&self) {
        self.client.report_unread_responses(self.peer.address, self.shared.service.observer());
    }

    /// Returns the connection state that is needed to plan a command.
    pub(super) fn context(&self) -> Context<'_> {
        Context {
            database: self.info.database,
            service: &self.shared.service,
            owner: &self.owner,
            lease_ids: self,
            wall_ms: self.shared.service.agreed_wall_ms(),
            subscribers: &self.shared.subscribers,
        }
    }

    /// Recomputes the owner from the credential's name or, without one, the client or library name.
    fn update_owner(&mut self) {
        let client_name = self.info.name.as_ref().or(self.info.library.as_ref());
        let name = if self.is_authenticated {
            self.request.caller.name().into()
        } else if let Some(client_name) = client_name {
            String::from_utf8_lossy(client_name)
        } else {
            "redis client".into()
        };
        self.owner = with_subject(owner(&name, Some(self.peer.address)), &self.request.caller);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lru_cache_evicts_least_recently_used_entry() {
        let cache = LruCache::default();
        for key in 0..CACHE_ENTRIES_MAX {
            cache.insert(key, key);
        }
        assert_eq!(cache.get(&0), Some(0));
        cache.insert(CACHE_ENTRIES_MAX, 7);
        assert_eq!((cache.get(&0), cache.get(&1)), (Some(0), None));
    }
}
