//! What a connection remembers of its client, and what all connections of a node share.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use oarlock_core::ids::{LeaseId, LockName, Owner};
use oarlock_core::query::KeyView;
use oarlock_observe::stopwatch::Stopwatch;
use oarlock_service::Service;
use oarlock_service::access::ShownCredential;
use oarlock_service::auth::right::{Scope, Verb};
use oarlock_service::caller::Caller;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;

use super::clients::peer_queries::answer_here;
use super::clients::registry::{Clients, Entry, Facts, Listed};
use super::clients::subscribe::{Followers, Subscription};
use super::parse::RawCommand;
use super::plans::commands::{Context, LeaseIds};
use super::reply::{Reply, Version};
use super::script::Script;
use crate::net::disconnect::Client;
use crate::net::owner::owner;
use crate::net::protocol::Peer;

/// How long a call to the leader may take. It covers a fail-over, which takes about 0.9 s. Common clients give up
/// after 2 s, and repeat what was not done.
pub(super) const DEADLINE: Duration = Duration::from_millis(1_800);
/// Entries of each memory below; the oldest one makes room.
const REMEMBERED_MAX: usize = 1_000;

/// Where the id of a client has that of its node. Every JSON reader keeps it exact.
const NODE_ID_SHIFT: u32 = 40;

/// What all connections of a listener share.
pub(super) struct ListenerState<R: Replicator> {
    pub(super) service: Arc<Service<R>>,
    /// The wall clock in milliseconds since 1970.
    pub(super) wall_ms: fn() -> u64,
    /// What quotas are counted by.
    pub(super) clock: Stopwatch,
    next_id: AtomicI64,
    next_cursor: AtomicU64,
    /// Where scans continue, by cursor.
    pub(super) cursors: Memory<u64, LockName>,
    /// By digest.
    pub(super) scripts: Memory<String, Script>,
    pub(super) followers: Arc<Followers>,
    pub(super) clients: Arc<Clients>,
}

impl<R: Replicator> ListenerState<R> {
    pub(super) fn new(service: Arc<Service<R>>, wall_ms: fn() -> u64) -> Self {
        let followers = Arc::default();
        let clients = Arc::default();
        service.on_question(answer_here(&followers, &clients));
        // The ids of clients differ from node to node, so that one can end a client of another.
        let first = i64::try_from(service.status().node_id).unwrap_or_default() << NODE_ID_SHIFT;
        Self {
            service,
            wall_ms,
            clock: Stopwatch::start(),
            next_id: AtomicI64::new(first + 1),
            next_cursor: AtomicU64::new(1),
            cursors: Memory::default(),
            scripts: Memory::default(),
            followers,
            clients,
        }
    }

    pub(super) fn next_cursor(&self) -> u64 {
        self.next_cursor.fetch_add(1, Ordering::Relaxed)
    }
}

/// A bounded memory. Clients recover when an entry is gone.
#[derive(Debug)]
pub(super) struct Memory<K, V>(Mutex<Entries<K, V>>);

#[derive(Debug)]
struct Entries<K, V> {
    /// With the number of its last use.
    by_key: BTreeMap<K, (u64, V)>,
    uses: u64,
}

impl<K, V> Default for Memory<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { by_key: BTreeMap::new(), uses: 0 }))
    }
}

impl<K: Ord + Clone, V: Clone> Memory<K, V> {
    pub(super) fn insert(&self, key: K, value: V) {
        let Entries { by_key, uses } = &mut *self.entries();
        *uses += 1;
        by_key.insert(key, (*uses, value));
        if by_key.len() > REMEMBERED_MAX {
            let oldest = by_key.iter().min_by_key(|(_, (used, _))| *used);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                by_key.remove(&oldest);
            }
        }
    }

    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Entries { by_key, uses } = &mut *self.entries();
        let (used, value) = by_key.get_mut(key)?;
        *uses += 1;
        *used = *uses;
        Some(value.clone())
    }

    pub(super) fn clear(&self) {
        self.entries().by_key.clear();
    }

    fn entries(&self) -> MutexGuard<'_, Entries<K, V>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a client has announced with MULTI and WATCH.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    pub(super) queue: Option<Queue>,
    pub(super) watched: BTreeMap<LockName, KeyView>,
}

/// The commands behind MULTI.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) requests: Vec<RawCommand>,
    pub(super) bytes: usize,
    /// A command was refused, so none will be done.
    pub(super) is_refused: bool,
}

/// One client.
pub(super) struct Session<R: Replicator> {
    pub(super) shared: Arc<ListenerState<R>>,
    /// Travels with the calls for the present commands.
    pub(super) request: Request,
    pub(super) client: Client,
    /// Whether the client has shown a valid credential.
    is_known: bool,
    pub(super) peer: Peer,
    pub(super) id: i64,
    /// Shows `facts` to other clients.
    listed: Entry,
    pub(super) facts: Facts,
    /// What people see as the owner of the locks of this client.
    owner: Owner,
    pub(super) subscription: Option<Subscription>,
    pub(super) transaction: Transaction,
    /// When the present commands were read, by the shared clock.
    pub(super) began: Duration,
    /// Whether the connection ends after the present reply.
    pub(super) is_over: bool,
}

impl<R: Replicator> LeaseIds for Session<R> {
    fn mint(&self) -> LeaseId {
        self.shared.service.mint_lease_id()
    }
}

impl<R: Replicator> Session<R> {
    pub(super) fn new(shared: Arc<ListenerState<R>>, peer: Peer) -> Self {
        let id = shared.next_id.fetch_add(1, Ordering::Relaxed);
        let client = Client::new(&shared.service.pauses);
        let mut session = Self {
            owner: owner("redis client", Some(peer.address)),
            listed: shared.clients.add(id, peer.address, peer.local_address),
            request: client.request(Caller::default()).within(DEADLINE),
            client,
            is_known: false,
            id,
            facts: Facts::default(),
            subscription: None,
            transaction: Transaction::default(),
            began: Duration::ZERO,
            is_over: false,
            shared,
            peer,
        };
        session.reset();
        session
    }

    /// What other clients see of this one.
    pub(super) fn listed(&self) -> &Arc<Listed> {
        &self.listed.0
    }

    /// Shows other clients what has changed about this one.
    pub(super) fn list(&mut self) {
        self.facts.topics = self.subscription.as_ref().map_or((0, 0), Subscription::count);
        self.listed().change(self.facts.clone());
    }

    /// As the connection began.
    pub(super) fn reset(&mut self) {
        self.facts = Facts { library: self.facts.library.take(), ..Facts::default() };
        self.request.caller = Caller::default();
        (self.is_known, self.subscription) = (false, None);
        self.transaction = Transaction::default();
        if let Some(certificate) = self.peer.certificate.clone() {
            // Without a right of its own, the client may still show a token.
            let _ = self.identify(ShownCredential::Certificate(&certificate));
        }
        self.rename();
    }

    pub(super) fn identify(&mut self, shown: ShownCredential<'_>) -> Result<(), ServiceError> {
        let asked = format_args!("AUTH from {}", self.peer.address);
        self.request.caller = self.shared.service.identify(shown, asked)?;
        self.is_known = self.shared.service.requires_credentials();
        self.rename();
        Ok(())
    }

    /// Checks the right over all names of this protocol.
    pub(super) fn permit(&self, verb: Verb) -> Result<(), Reply> {
        Ok(self.shared.service.permit(&self.request.caller, verb, Scope::Prefix("redis/"))?)
    }

    /// Whether the client has to identify itself first.
    pub(super) fn lacks_credential(&self) -> bool {
        !self.is_known && self.shared.service.requires_credentials()
    }

    /// The reply to a command that belongs to a transaction. Commands that need a credential, or have
    /// no place among messages, are refused elsewhere.
    pub(super) fn refuse(&mut self, request: &[Bytes]) -> Option<Reply> {
        let is_among_messages = self.subscription.is_some() && self.facts.version == Version::Two;
        if self.lacks_credential() || is_among_messages {
            return None;
        }
        self.transaction.answer(request)
    }

    pub(super) fn set_name(&mut self, name: &Bytes) {
        self.facts.name = Some(name.clone()).filter(|name| !name.is_empty());
        self.rename();
    }

    pub(super) fn set_library(&mut self, library: &Bytes) {
        self.facts.library = Some(library.clone());
        self.rename();
    }

    /// Waits for messages of the topics that the client follows, and appends them. The error says why
    /// there will be no more.
    pub(super) async fn messages(&mut self, out: &mut Vec<u8>) -> Result<(), &'static str> {
        match &mut self.subscription {
            Some(subscription) => {
                subscription.next(&self.shared.service, self.facts.version, out).await
            }
            None => std::future::pending().await,
        }
    }

    /// The client was gone before it had read its last replies.
    pub(super) fn miss_replies(&self) {
        self.client.report_unread_responses(self.peer.address, self.shared.service.observer());
    }

    /// What commands of this client need besides their arguments.
    pub(super) fn context(&self) -> Context<'_> {
        Context {
            database: self.facts.database,
            owner: &self.owner,
            lease_ids: self,
            wall_ms: (self.shared.wall_ms)(),
            followers: &self.shared.followers,
        }
    }

    fn rename(&mut self) {
        let chosen = self.facts.name.as_ref().or(self.facts.library.as_ref());
        let name = if self.is_known {
            Some(self.request.caller.name().to_owned())
        } else {
            chosen.map(|name| String::from_utf8_lossy(name).into_owned())
        };
        self.owner = owner(name.as_deref().unwrap_or("redis client"), Some(self.peer.address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_memory_forgets_what_was_not_used_for_longest() {
        let memory = Memory::default();
        for key in 0..REMEMBERED_MAX {
            memory.insert(key, key);
        }
        assert_eq!(memory.get(&0), Some(0));
        memory.insert(REMEMBERED_MAX, 7);
        assert_eq!((memory.get(&0), memory.get(&1)), (Some(0), None));
    }
}
