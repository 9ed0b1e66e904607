//! Connects to a peer at a `host:port`.
//!
//! Peers give each other a second. A name server may take longer, so a look-up goes on when its caller gives up, and its
//! result is remembered. One address of a name may be silent, so the next ones are tried beside it.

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

/// How long a look-up may take before the addresses of the last one are used.
const PATIENCE: Duration = Duration::from_millis(100);
/// Time until the next address of a name is tried as well.
const STAGGER: Duration = Duration::from_millis(100);

type Found = Result<Vec<SocketAddr>, String>;

/// What is known of a name.
#[derive(Default)]
struct Name {
    last: Vec<SocketAddr>,
    look_up: Option<Shared<BoxFuture<'static, Found>>>,
}

static NAMES: Mutex<BTreeMap<String, Name>> = Mutex::new(BTreeMap::new());

pub(super) async fn dial(address: &str) -> io::Result<TcpStream> {
    let addresses = match address.parse() {
        Ok(address) => vec![address],
        Err(_) => find(address).await.map_err(io::Error::other)?,
    };
    let attempt = |(address, nth): (SocketAddr, u32)| {
        Box::pin(async move {
            sleep(STAGGER * nth).await;
            TcpStream::connect(address).await
        })
    };
    let (stream, _others) = select_ok(addresses.into_iter().zip(0..).map(attempt)).await?;
    Ok(stream)
}

/// At least one address of a name.
async fn find(name: &str) -> Found {
    let (last, found) = {
        let mut names = lock(&NAMES);
        let known = names.entry(name.to_owned()).or_default();
        let begin = || look_up_in_background(name.to_owned());
        (known.last.clone(), known.look_up.get_or_insert_with(begin).clone())
    };
    if last.is_empty() {
        return found.await;
    }
    Ok(timeout(PATIENCE, found).await.ok().and_then(Result::ok).unwrap_or(last))
}

fn look_up_in_background(name: String) -> Shared<BoxFuture<'static, Found>> {
    let looking = tokio::spawn(async move {
        let resolved = lookup_host(&name).await.map_err(|error| error.to_string());
        let found = resolved.map(Iterator::collect::<Vec<_>>).and_then(|found| {
            if found.is_empty() { Err(format!("{name} has no address")) } else { Ok(found) }
        });
        let mut names = lock(&NAMES);
        let known = names.entry(name).or_default();
        // The next connection looks again.
        known.look_up = None;
        if let Ok(found) = &found {
            known.last.clone_from(found);
        }
        found
    });
    looking.map(|ended| ended.unwrap_or_else(|error| Err(error.to_string()))).boxed().shared()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_look_up_that_hangs_leaves_the_addresses_of_the_last_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = listener.local_addr().expect("an address");
        let name = "peer.example:1".to_owned();
        let look_up = Some(std::future::pending().boxed().shared());
        lock(&NAMES).insert(name.clone(), Name { last: vec![at], look_up });
        let stream = timeout(Duration::from_secs(5), dial(&name)).await.expect("in time");
        assert_eq!(stream.expect("connected").peer_addr().expect("a peer"), at);
    }

    #[tokio::test]
    async fn a_name_is_looked_up_again_for_each_connection() {
        let listener = TcpListener::bind("localhost:0").await.expect("a port");
        let name = format!("localhost:{}", listener.local_addr().expect("an address").port());
        for _ in 0..2 {
            dial(&name).await.expect("connected");
        }
        assert!(!lock(&NAMES)[&name].last.is_empty());
    }
}
