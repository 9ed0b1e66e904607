//! The clients of this node. Some locks are held by being connected, and their next holder
//! ends the connection of one that hangs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use oarlock_observe::stopwatch::Stopwatch;
use tokio::sync::Notify;

use crate::redis::arguments::{integer, is, syntax};
use crate::redis::reply::{Reply, Version};

/// What others may see of a client.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) name: Option<Bytes>,
    pub(crate) library: Option<Bytes>,
    pub(crate) database: u8,
    pub(crate) version: Version,
    /// Channels and patterns that it follows.
    pub(crate) topics: (usize, usize),
}

/// One client.
#[derive(Debug)]
pub(crate) struct Listed {
    id: i64,
    address: SocketAddr,
    local_address: Option<SocketAddr>,
    since: Stopwatch,
    facts: Mutex<Facts>,
    /// Tells that another client ends this one.
    pub(crate) killed: Notify,
    clients: Arc<Clients>,
}

/// All clients by their ids.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<BTreeMap<i64, Arc<Listed>>>);

/// A place in the list, which ends with the connection.
pub(crate) struct Entry(pub(crate) Arc<Listed>);

impl Drop for Entry {
    fn drop(&mut self) {
        self.0.clients.all().remove(&self.0.id);
    }
}

impl Clients {
    fn all(&self) -> MutexGuard<'_, BTreeMap<i64, Arc<Listed>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(
        self: &Arc<Self>,
        id: i64,
        address: SocketAddr,
        local_address: Option<SocketAddr>,
    ) -> Entry {
        let since = Stopwatch::start();
        let clients = Arc::clone(self);
        let facts = Mutex::default();
        let killed = Notify::new();
        let listed = Arc::new(Listed { id, address, local_address, since, facts, killed, clients });
        self.all().insert(id, Arc::clone(&listed));
        Entry(listed)
    }

    /// The clients that a filter of CLIENT LIST or CLIENT KILL names, and what is behind it.
    fn find(&self, filters: &[Bytes]) -> Result<Vec<Arc<Listed>>, Reply> {
        let mut found: Vec<Arc<Listed>> = self.all().values().cloned().collect();
        for filter in filters.chunks(2) {
            let [word, value] = filter else { return Err(syntax()) };
            if is(word, "ID") {
                let id = integer(value)?;
                found.retain(|client| client.id == id);
            } else if is(word, "ADDR") {
                found.retain(|client| value == client.address.to_string().as_bytes());
            } else if is(word, "LADDR") {
                let of = |client: &Listed| client.local_address.map(|it| it.to_string());
                found.retain(|client| of(client).is_some_and(|it| value == it.as_bytes()));
            } else if is(word, "TYPE") {
                let follows = is(value, "PUBSUB");
                if !follows && !is(value, "NORMAL") {
                    let value = String::from_utf8_lossy(value);
                    return Err(Reply::Error(format!("ERR Unknown client type '{value}'")));
                }
                found.retain(|client| (client.facts().topics != (0, 0)) == follows);
            } else {
                return Err(syntax());
            }
        }
        Ok(found)
    }

    /// What CLIENT LIST says of the clients that a filter names.
    pub(crate) fn list(&self, filters: &[Bytes]) -> Result<String, Reply> {
        Ok(self.find(filters)?.iter().map(|client| client.line()).collect())
    }

    /// Checks the arguments of CLIENT KILL.
    pub(crate) fn check(&self, arguments: &[Bytes]) -> Result<(), Reply> {
        self.find(&Killing::new(arguments).filters).map(drop)
    }

    /// Ends the clients that the arguments of CLIENT KILL name, and returns how many. `own` is the client that asks.
    pub(crate) fn kill(&self, arguments: &[Bytes], own: i64) -> Result<usize, Reply> {
        let Killing { filters, spares_own } = Killing::new(arguments);
        let found = self.find(&filters)?;
        let killed = found.iter().filter(|client| !(spares_own && client.id == own));
        Ok(killed.inspect(|client| client.killed.notify_one()).count())
    }
}

/// The arguments of CLIENT KILL.
struct Killing {
    filters: Vec<Bytes>,
    spares_own: bool,
}

impl Killing {
    fn new(arguments: &[Bytes]) -> Self {
        if let [address] = arguments {
            let filters = vec![Bytes::from_static(b"ADDR"), address.clone()];
            return Self { filters, spares_own: false };
        }
        let mut killing = Self { filters: Vec::new(), spares_own: true };
        for filter in arguments.chunks(2) {
            match filter {
                [word, value] if is(word, "SKIPME") => killing.spares_own = is(value, "YES"),
                filter => killing.filters.extend_from_slice(filter),
            }
        }
        killing
    }
}

impl Listed {
    fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn change(&self, facts: Facts) {
        *self.facts() = facts;
    }

    /// What CLIENT LIST and CLIENT INFO say of it.
    pub(crate) fn line(&self) -> String {
        let Facts { name, library, database, version, topics } = self.facts().clone();
        let text = |text: Option<Bytes>| {
            String::from_utf8_lossy(&text.unwrap_or_default()).replace(char::is_whitespace, "_")
        };
        let id = self.id;
        let address = self.address;
        let age = self.since.time().as_secs();
        let local_address = self.local_address.map(|it| it.to_string()).unwrap_or_default();
        let flags = if topics == (0, 0) { 'N' } else { 'P' };
        let resp = if version == Version::Three { 3 } else { 2 };
        format!(
            "id={id} addr={address} laddr={local_address} name={} age={age} idle=0 flags={flags} db={database} \
             sub={} psub={} lib-name={} resp={resp}\n",
            text(name),
            topics.0,
            topics.1,
            text(library)
        )
    }
}
