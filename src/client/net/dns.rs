//! Resolves host names, for all clients and nodes of the process.
//!
//! A lookup takes 5 s if the first name server is down, which is longer than a connection attempt
//! may take, and it fails if all are down. The addresses have rarely changed then. A lookup
//! therefore continues after its caller has timed out, and the last addresses of each name are kept
//! until a name server responds again. That includes the response that the name does not exist.
//!
//! At most one lookup per name runs at a time.

use std::io;
use std::net::SocketAddr;
use std::sync::PoisonError;
use std::time::Duration;

use oarlock_text::text;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cause::Reason;
use crate::host::{CacheEntry, with_host};

/// Time to wait for a lookup before the kept addresses are used.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);

impl CacheEntry {
    fn replace_addresses(&mut self, addresses: Vec<SocketAddr>) {
        if addresses.is_empty() {
            self.error = Some("the name has no address".into());
        }

        // A retry starts at the next address. If a name server rotates them too, the same address
        // could be next each time, so the order stays while the addresses do.
        let is_unchanged = addresses.len() == self.addresses.len()
            && addresses.iter().all(|address| self.addresses.contains(address));
        if !is_unchanged {
            self.addresses = addresses;
        }
    }

    /// Says why the name has no address, or returns `None` if it has one.
    fn problem(&self, host: &str) -> Option<Reason> {
        if !self.addresses.is_empty() {
            return None;
        }
        Some(match &self.error {
            Some(reason) => {
                reason.clone().reword(|why| format!("the DNS lookup of {host} failed: {why}"))
            }
            None => format!("the DNS lookup of {host} has not finished").into(),
        })
    }
}

fn entry_of(name: &str) -> watch::Sender<CacheEntry> {
    with_host(|host| {
        let mut entries = host.dns_cache().0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.entry(name.to_owned()).or_default().clone()
    })
}

/// Resolves `host:port` to at least one address. Waits for up to `time_limit` if the name has never
/// been resolved. The error names the lookup.
pub async fn resolve(address: &str, time_limit: Duration) -> Result<Vec<SocketAddr>, Reason> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let (host, port) = split_name(address).ok_or("invalid address: expected HOST:PORT")?;

    // Subscribe first, so that the end of the lookup cannot be missed.
    let mut receiver = entry_of(host).subscribe();
    start_lookup(host);

    // The host may have a new address, but slow or failing DNS must not keep it unreachable.
    let has_addresses = !receiver.borrow().addresses.is_empty();
    let wait = if has_addresses { LOOKUP_WAIT } else { time_limit };
    let _ = timeout(wait, receiver.changed()).await;

    let entry = receiver.borrow();
    if let Some(problem) = entry.problem(host) {
        return Err(problem);
    }
    let mut addresses = entry.addresses.clone();
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Starts the lookup for `host:port` in the background, unless the host already has an address.
pub(crate) fn prefetch(address: &str) {
    if let Some((host, _port)) = split_name(address)
        && entry_of(host).borrow().addresses.is_empty()
    {
        start_lookup(host);
    }
}

/// Says why `host:port` has no address, if it has been looked up without success so far.
pub(crate) fn lookup_problem(address: &str) -> Option<Reason> {
    let (host, _port) = split_name(address)?;
    let sender = entry_of(host);
    let entry = sender.borrow();
    let was_looked_up = entry.is_lookup_running || entry.error.is_some();
    if was_looked_up { entry.problem(host) } else { None }
}

/// Splits `host:port`. Returns `None` if there is no port, or if the host is an IP address.
fn split_name(address: &str) -> Option<(&str, u16)> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let (_, port) = address.rsplit_once(':')?;
    Some((text::host(address), port.parse().ok()?))
}

/// Starts a lookup, unless one is running.
fn start_lookup(name: &str) {
    let entry = entry_of(name);
    let mut was_running = false;
    entry.send_if_modified(|entry| {
        was_running = std::mem::replace(&mut entry.is_lookup_running, true);
        false
    });
    if was_running {
        return;
    }

    let finish = Box::new(move |result| publish(&entry, result));
    if let Err(error) = with_host(|host| host.start_lookup(name, finish)) {
        finish_lookup(name, Err(error));
    }
}

pub(crate) fn finish_lookup(host: &str, result: io::Result<Vec<SocketAddr>>) {
    publish(&entry_of(host), result);
}

/// Publishes the result of a lookup. If no name server has responded, the old addresses stay.
fn publish(entry: &watch::Sender<CacheEntry>, result: io::Result<Vec<SocketAddr>>) {
    entry.send_modify(|entry| {
        entry.is_lookup_running = false;
        match result {
            Ok(addresses) => entry.replace_addresses(addresses),
            Err(error) => {
                if error.kind() == io::ErrorKind::NotFound {
                    entry.addresses.clear();
                }
                entry.error = Some(Reason::of_io_error(&error));
            }
        }
    });
}

/// Makes the next lookup of the host hang until the test calls [`finish_lookup`].
#[cfg(test)]
pub(crate) fn hang_lookup(host: &str) {
    entry_of(host).send_modify(|entry| entry.is_lookup_running = true);
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const LIMIT: Duration = Duration::from_mins(1);

    fn addresses(address: &str) -> Vec<SocketAddr> {
        vec![address.parse().expect("the address parses")]
    }

    #[tokio::test(start_paused = true)]
    async fn kept_addresses_are_used_while_lookups_hang_or_fail() {
        let host = "kept.invalid";
        finish_lookup(host, Ok(addresses("127.0.0.1:0")));
        finish_lookup(host, Err(io::Error::other("no name server responds")));
        hang_lookup(host);

        let started_at = Instant::now();
        assert_eq!(resolve("kept.invalid:7", LIMIT).await, Ok(addresses("127.0.0.1:7")));
        assert_eq!(started_at.elapsed(), LOOKUP_WAIT);
    }

    #[tokio::test(start_paused = true)]
    async fn fresh_lookup_replaces_kept_addresses() {
        let host = "moved.invalid";
        finish_lookup(host, Ok(addresses("127.0.0.1:0")));
        hang_lookup(host);

        let finish = async { finish_lookup(host, Ok(addresses("127.0.0.2:0"))) };
        let (resolved, ()) = tokio::join!(biased; resolve("moved.invalid:7", LIMIT), finish);
        assert_eq!(resolved, Ok(addresses("127.0.0.2:7")));
    }

    #[tokio::test(start_paused = true)]
    async fn name_that_does_not_exist_loses_its_kept_addresses() {
        // A label of 64 characters is too long for DNS, so the resolver responds without a query.
        let host = format!("{}.invalid", "b".repeat(64));
        finish_lookup(&host, Ok(addresses("127.0.0.1:0")));

        let mut entry = entry_of(&host).subscribe();
        start_lookup(&host);
        entry.changed().await.expect("the lookup finishes");
        assert_eq!(entry.borrow().addresses, []);
    }

    #[test]
    fn rotated_addresses_keep_their_order() {
        let [first, second] = [addresses("127.0.0.1:0")[0], addresses("127.0.0.2:0")[0]];
        finish_lookup("rotated.invalid", Ok(vec![first, second]));
        finish_lookup("rotated.invalid", Ok(vec![second, first]));
        assert_eq!(entry_of("rotated.invalid").borrow().addresses, [first, second]);
    }

    #[tokio::test]
    async fn failed_lookup_is_named_with_its_reason() {
        // A label of 64 characters is too long for DNS, so the lookup fails without a query.
        let host = format!("{}.invalid", "a".repeat(64));
        let error =
            resolve(&format!("{host}:7"), LIMIT).await.expect_err("the host has no address");
        assert!(
            error.to_string().starts_with(&format!("the DNS lookup of {host} failed: ")),
            "{error}"
        );
    }
}
