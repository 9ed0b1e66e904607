//! Resolves a peer's `host:port` and opens a TCP connection.
//!
//! A connection attempt has one second, and DNS may take longer. A lookup therefore continues after
//! its caller times out, and its result is cached. One address of a name may be unreachable, so the
//! others are tried concurrently after a short delay.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, select_ok};
use oarlock_storage::mutex::lock;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

/// Time to wait for a lookup before the cached addresses are used.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// Delay between the connection attempts to successive addresses of a name.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

type LookupResult = Result<Vec<SocketAddr>, String>;

/// The last resolved addresses of a host name, and the lookup in progress.
#[derive(Default)]
struct CacheEntry {
    addresses: Vec<SocketAddr>,
    lookup: Option<Shared<BoxFuture<'static, LookupResult>>>,
}

static DNS_CACHE: Mutex<BTreeMap<String, CacheEntry>> = Mutex::new(BTreeMap::new());

/// Connects to a `host:port`. If the host has several addresses, the first connection wins.
pub(super) async fn dial(address: &str) -> io::Result<TcpStream> {
    let addresses = match address.parse() {
        Ok(address) => vec![address],
        Err(_) => resolve(address).await.map_err(io::Error::other)?,
    };

    let attempts = (0_u32..).zip(addresses).map(|(position, address)| {
        Box::pin(async move {
            sleep(ATTEMPT_DELAY * position).await;
            TcpStream::connect(address).await
        })
    });
    let (stream, _other_attempts) = select_ok(attempts).await?;
    Ok(stream)
}

/// Resolves a name to at least one address.
async fn resolve(name: &str) -> LookupResult {
    // Concurrent callers share one lookup.
    let (cached_addresses, lookup) = {
        let mut cache = lock(&DNS_CACHE);
        let entry = cache.entry(name.to_owned()).or_default();
        let lookup = entry.lookup.get_or_insert_with(|| spawn_lookup(name.to_owned())).clone();
        (entry.addresses.clone(), lookup)
    };
    if cached_addresses.is_empty() {
        return lookup.await;
    }

    // The peer may have a new address, but slow or failing DNS must not keep it unreachable.
    match timeout(LOOKUP_WAIT, lookup).await {
        Ok(Ok(addresses)) => Ok(addresses),
        Ok(Err(_)) | Err(_) => Ok(cached_addresses),
    }
}

/// Looks a name up in a task that outlives its callers, and caches the addresses.
fn spawn_lookup(name: String) -> Shared<BoxFuture<'static, LookupResult>> {
    let task = tokio::spawn(async move {
        let result = look_up(&name).await;

        // The next connection starts a new lookup. After a failure, the old addresses stay.
        let mut cache = lock(&DNS_CACHE);
        let entry = cache.entry(name).or_default();
        entry.lookup = None;
        if let Ok(addresses) = &result {
            entry.addresses.clone_from(addresses);
        }
        result
    });
    task.map(|joined| joined.unwrap_or_else(|error| Err(error.to_string()))).boxed().shared()
}

async fn look_up(name: &str) -> LookupResult {
    let addresses: Vec<_> = lookup_host(name).await.map_err(|error| error.to_string())?.collect();
    if addresses.is_empty() {
        return Err(format!("{name} resolves to no address"));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn hung_dns_lookup_falls_back_to_cached_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = listener.local_addr().expect("an address");
        let name = "peer.example:1".to_owned();
        let lookup = Some(std::future::pending().boxed().shared());
        lock(&DNS_CACHE).insert(name.clone(), CacheEntry { addresses: vec![at], lookup });
        let stream = timeout(Duration::from_secs(5), dial(&name)).await.expect("in time");
        assert_eq!(stream.expect("connected").peer_addr().expect("a peer"), at);
    }

    #[tokio::test]
    async fn name_is_resolved_for_each_connection() {
        let listener = TcpListener::bind("localhost:0").await.expect("a port");
        let name = format!("localhost:{}", listener.local_addr().expect("an address").port());
        for _ in 0..2 {
            dial(&name).await.expect("connected");
        }
        assert!(!lock(&DNS_CACHE)[&name].addresses.is_empty());
    }
}
