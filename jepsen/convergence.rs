//! E: at the same applied entry, all nodes show the same holders, waiters, value, newest token and
//! history of every lock. Compared while some locks are held by leases that never expire, after
//! restarts of the whole cluster, and again after their release.

use std::time::Duration;

use oarlock_client::wire::{AcquireRequest, History, Lock, Mode, TtlMs};
use oarlock_client::{Client, ClientError, Options};

use crate::cluster::Cluster;

/// Past grants of each lock that are compared.
const PAST_SHOWN: u32 = 100;

/// Number of tries and the pause between two. Leases that the clients left may expire in between.
const TRIES_MAX: usize = 300;
const TRY_PAUSE: Duration = Duration::from_millis(100);

/// Restarts of the whole cluster while the locks are held.
const RESTARTS: usize = 2;

const DEADLINE: Duration = Duration::from_secs(30);
/// Longer than any lease that the clients left.
const WAIT_MS: u64 = 30_000;

/// What one node shows.
#[derive(Debug, PartialEq, Eq)]
struct Knows {
    applied_index: u64,
    /// Whether no entry was applied between the reads.
    stood_still: bool,
    /// Names of all locks, from all pages.
    names: Vec<String>,
    locks: Vec<Lock>,
    pasts: Vec<History>,
}

impl Cluster {
    /// Waits until all nodes show the same state of these locks while some are held. What clients were
    /// told has to be known after restarts of all nodes. Then releases the locks.
    pub(crate) async fn agrees_with_holders(&mut self, names: &[String]) -> Result<(), String> {
        let options =
            Options { endpoints: self.endpoints(), deadline: DEADLINE, ..Options::default() };
        let client = Client::new(options);
        let mut leases = Vec::new();
        for (at, name) in names.iter().enumerate() {
            leases.extend(hold(&client, name, at).await.map_err(|why| format!("{name}: {why}"))?);
        }
        let before =
            self.agreed(names).await.map_err(|why| format!("while some are held: {why}"))?;
        for number in 1..=RESTARTS {
            self.restart_all().await?;
            let after = self.agreed(names).await?;
            if (&before.locks, &before.pasts) != (&after.locks, &after.pasts) {
                let why = difference(&[before, after]);
                return Err(format!("restart {number} of all nodes changed what they know: {why}"));
            }
        }
        for lease in leases {
            client.release(&lease).await.map_err(|why| format!("release what is held: {why}"))?;
        }
        Ok(())
    }

    /// Waits until all nodes show the same state of these locks and the same list of locks.
    pub(crate) async fn agrees(&self, names: &[String]) -> Result<(), String> {
        self.agreed(names).await.map(drop)
    }

    /// Stops all nodes in order, and starts them again from their disks.
    async fn restart_all(&mut self) -> Result<(), String> {
        for node in self.members() {
            self.terminate(node).await?;
        }
        for node in self.members() {
            self.launch_if_down(node)?;
        }
        self.wait_ready().await
    }

    async fn agreed(&self, names: &[String]) -> Result<Knows, String> {
        let mut why = String::new();
        for _ in 0..TRIES_MAX {
            match self.all_know(names).await {
                Ok(mut seen) if are_the_same(&seen) => return Ok(seen.swap_remove(0)),
                Ok(seen) => why = difference(&seen),
                // A node that hangs or has no leader for a moment is asked again.
                Err(error) => why = error.to_string(),
            }
            tokio::time::sleep(TRY_PAUSE).await;
        }
        Err(format!("the nodes do not come to agree: {why}"))
    }

    async fn all_know(&self, names: &[String]) -> Result<Vec<Knows>, ClientError> {
        let mut seen = Vec::new();
        for node in self.members() {
            seen.push(knows(&self.client(node), names).await?);
        }
        Ok(seen)
    }
}

async fn knows(client: &Client, names: &[String]) -> Result<Knows, ClientError> {
    let before = client.cluster().await?.applied_index;
    let (mut found, mut cursor) = (Vec::new(), None);
    loop {
        let page = client.list_stale("", cursor.as_deref()).await?;
        found.extend(page.locks.into_iter().map(|lock| lock.lock));
        cursor = page.cursor;
        if cursor.is_none() {
            break;
        }
    }
    let (mut locks, mut pasts) = (Vec::new(), Vec::new());
    for name in names {
        locks.push(without_times(client.inspect(name, true).await?));
        pasts.push(without_growth(client.history_stale(name, PAST_SHOWN).await?));
    }
    let applied_index = client.cluster().await?.applied_index;
    let stood_still = before == applied_index;
    Ok(Knows { applied_index, stood_still, names: found, locks, pasts })
}

fn are_the_same(seen: &[Knows]) -> bool {
    seen.iter().all(|known| known.stood_still && known == &seen[0])
}

/// Removes what depends on the moment of the read.
fn without_times(mut lock: Lock) -> Lock {
    for holder in &mut lock.holders {
        (holder.held_ms, holder.renewed_ms_ago) = (0, 0);
        holder.remaining_ms = holder.remaining_ms.map(|_| 0);
    }
    for waiter in &mut lock.waiters {
        waiter.waiting_ms = 0;
    }
    (lock.staleness_ms, lock.why) = (None, None);
    lock
}

/// Removes how long present grants have been held, which grows with the lease clock.
fn without_growth(mut past: History) -> History {
    for grant in past.grants.iter_mut().filter(|grant| grant.until.is_none()) {
        grant.held_ms = 0;
    }
    past
}

fn difference(seen: &[Knows]) -> String {
    let indexes: Vec<u64> = seen.iter().map(|known| known.applied_index).collect();
    let first = &seen[0];
    let lock = first.locks.iter().find(|lock| !seen.iter().all(|it| it.locks.contains(lock)));
    let past = first.pasts.iter().find(|past| !seen.iter().all(|it| it.pasts.contains(past)));
    format!("applied {indexes:?}, first lock: {lock:?}, first past: {past:?}")
}

/// Takes a lock with leases that never expire. Locks for permits are held by one lease with two of
/// three permits. Of the others, every third is held exclusively and gets a value, and the rest are
/// shared by two leases.
async fn hold(client: &Client, name: &str, at: usize) -> Result<Vec<String>, ClientError> {
    let request = AcquireRequest {
        owner: Some("who compares".to_owned()),
        ttl_ms: TtlMs::Forever,
        wait_ms: Some(WAIT_MS),
        ..AcquireRequest::default()
    };
    if name.contains("permits") {
        let (mode, permits, limit) = (Some(Mode::Permits), Some(2), Some(3));
        let request = AcquireRequest { mode, permits, limit, ..request };
        return Ok(vec![client.acquire(name, request).await?.0.lease_id]);
    }
    if at.is_multiple_of(3) {
        let lease = client.acquire(name, request).await?.0.lease_id;
        client.set_value(name, &lease, "0").await?;
        return Ok(vec![lease]);
    }
    let request = AcquireRequest { mode: Some(Mode::Shared), ..request };
    let one = client.acquire(name, request.clone()).await?.0.lease_id;
    Ok(vec![one, client.acquire(name, request).await?.0.lease_id])
}
