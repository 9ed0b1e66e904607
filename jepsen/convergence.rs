//! Rule E: replicas converge. At the same applied index, all nodes must report the same holders,
//! waiters, value, latest token and history for every lock.
//!
//! The states are compared after the workload has stopped: while locks are held by leases that
//! never expire, after restarts of the whole cluster, and after those leases are released.

use std::time::Duration;

use oarlock_client::wire::{AcquireRequest, History, Lock, Mode, TtlMs};
use oarlock_client::{Client, ClientError, ListOptions, Options};

use crate::cluster::Cluster;

/// Number of past grants per lock that are compared.
const HISTORY_LIMIT: u32 = 100;

/// Maximum number of comparisons. One may fail because an abandoned lease expires during it.
const ATTEMPTS_MAX: usize = 300;
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Restarts of the whole cluster while the locks are held.
const RESTARTS: usize = 2;

const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum wait for a lock. It exceeds the TTL of any lease that the workload abandoned.
const WAIT_MS: u64 = 30_000;

/// The lock state of one node, as seen through stale (local) reads.
#[derive(Debug, PartialEq, Eq)]
struct NodeState {
    applied_index: u64,
    /// Whether the applied index stayed the same during the reads, so that they are consistent.
    is_stable: bool,
    /// Names of all locks, from all pages.
    names: Vec<String>,
    locks: Vec<Lock>,
    histories: Vec<History>,
}

impl Cluster {
    /// Acquires these locks, waits until all nodes report the same state, and checks that this
    /// state survives restarts of the whole cluster. Then releases the locks.
    pub(crate) async fn check_convergence_with_holders(
        &mut self,
        names: &[String],
    ) -> Result<(), String> {
        let options =
            Options { endpoints: self.endpoints(), deadline: DEADLINE, ..Options::default() };
        let client = Client::new(options);
        let mut leases = Vec::new();
        for (at, name) in names.iter().enumerate() {
            leases.extend(hold(&client, name, at).await.map_err(|why| format!("{name}: {why}"))?);
        }
        let before = self
            .wait_for_lasting_state(names)
            .await
            .map_err(|why| format!("while some are held: {why}"))?;
        for number in 1..=RESTARTS {
            self.restart_all().await?;
            let after = self.wait_for_convergence(names).await?;
            if (&before.locks, &before.histories) != (&after.locks, &after.histories) {
                let why = difference(&[before, after]);
                return Err(format!("restart {number} of all nodes changed what they know: {why}"));
            }
        }
        for lease in leases {
            client.release(&lease).await.map_err(|why| format!("release what is held: {why}"))?;
        }
        Ok(())
    }

    /// Waits until all nodes report the same state of these locks and the same list of locks.
    pub(crate) async fn check_convergence(&self, names: &[String]) -> Result<(), String> {
        self.wait_for_convergence(names).await.map(drop)
    }

    /// Shuts down all nodes gracefully, then restarts them from their disks.
    async fn restart_all(&mut self) -> Result<(), String> {
        for node in self.members() {
            self.terminate(node).await?;
        }
        for node in self.members() {
            self.launch_if_down(node)?;
        }
        self.wait_ready().await
    }

    /// Waits for a common state in which nothing can expire. A shared lock or a semaphore may still
    /// have a lease that the workload has abandoned, beside those that never expire.
    async fn wait_for_lasting_state(&self, names: &[String]) -> Result<NodeState, String> {
        for _ in 0..ATTEMPTS_MAX {
            let state = self.wait_for_convergence(names).await?;
            if !state.locks.iter().any(can_change_by_itself) {
                return Ok(state);
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        Err("a lease or a waiter that the workload has abandoned does not expire".to_owned())
    }

    async fn wait_for_convergence(&self, names: &[String]) -> Result<NodeState, String> {
        let mut why = String::new();
        for _ in 0..ATTEMPTS_MAX {
            match self.read_all_states(names).await {
                Ok(mut seen) if are_equal(&seen) => return Ok(seen.swap_remove(0)),
                Ok(seen) => why = difference(&seen),
                // The node may be briefly unresponsive or without a leader, so retry.
                Err(error) => why = error.to_string(),
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        Err(format!("the nodes do not come to agree: {why}"))
    }

    async fn read_all_states(&self, names: &[String]) -> Result<Vec<NodeState>, ClientError> {
        let mut seen = Vec::new();
        for node in self.members() {
            seen.push(read_state(&self.client(node), names).await?);
        }
        Ok(seen)
    }
}

async fn read_state(client: &Client, names: &[String]) -> Result<NodeState, ClientError> {
    let before = client.cluster().await?.applied_index;
    let (mut found, mut cursor) = (Vec::new(), None);
    loop {
        let page = client
            .list(
                "",
                ListOptions { cursor: cursor.as_deref(), stale: true, ..ListOptions::default() },
            )
            .await?;
        found.extend(page.locks.into_iter().map(|lock| lock.lock));
        cursor = page.cursor;
        if cursor.is_none() {
            break;
        }
    }
    let (mut locks, mut histories) = (Vec::new(), Vec::new());
    for name in names {
        locks.push(without_times(client.inspect(name, true).await?));
        histories.push(without_held_time(client.history_stale(name, HISTORY_LIMIT).await?));
    }
    let applied_index = client.cluster().await?.applied_index;
    let is_stable = before == applied_index;
    Ok(NodeState { applied_index, is_stable, names: found, locks, histories })
}

fn are_equal(seen: &[NodeState]) -> bool {
    seen.iter().all(|state| state.is_stable && state == &seen[0])
}

fn can_change_by_itself(lock: &Lock) -> bool {
    let mut holders = lock.holders.iter();
    lock.queue_length > 0
        || holders.any(|holder| holder.remaining_ms.is_some() || holder.in_session)
}

/// Clears the fields that depend on the time of the read.
fn without_times(mut lock: Lock) -> Lock {
    for holder in &mut lock.holders {
        (holder.held_ms, holder.renewed_ms_ago) = (0, 0);
        holder.remaining_ms = holder.remaining_ms.map(|_| 0);
    }
    for waiter in &mut lock.waiters {
        waiter.waiting_ms = 0;
    }
    (lock.staleness_ms, lock.why, lock.lock_delay_ms) = (None, None, None);
    for freeze in &mut lock.freezes {
        freeze.ends_in_ms = freeze.ends_in_ms.map(|_| 0);
    }
    lock
}

/// Clears the hold time of current grants, which grows with the lease clock.
fn without_held_time(mut past: History) -> History {
    for grant in past.grants.iter_mut().filter(|grant| grant.until.is_none()) {
        grant.held_ms = 0;
    }
    past
}

fn difference(seen: &[NodeState]) -> String {
    let indexes: Vec<u64> = seen.iter().map(|state| state.applied_index).collect();
    let first = &seen[0];
    let lock = first.locks.iter().find(|lock| !seen.iter().all(|view| view.locks.contains(lock)));
    let past =
        first.histories.iter().find(|past| !seen.iter().all(|view| view.histories.contains(past)));
    format!("applied {indexes:?}, first lock: {lock:?}, first past: {past:?}")
}

/// Acquires a lock with leases that never expire, and returns their ids.
///
/// The mode varies to cover each kind of state. For a semaphore, one lease takes two of three
/// permits. Of the other locks, every third is held exclusively and gets a value, and the rest are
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
