//! Finds and removes everything that is stored under the prefixes of `oarlock offboard`.
//!
//! Redis keys, Terraform states and the locks of the other protocols are all held locks, so a force
//! release removes them.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use oarlock_client::wire::{Freeze, InspectedLock, Plan};
use oarlock_client::{Client, ClientError};

use super::scope::Scope;
use crate::cli::note;

/// The largest page that a node returns.
const PAGE_SIZE: u32 = 1_000;
/// Requests in flight. Concurrent writes share a disk sync, and this many leave the cluster
/// responsive for other teams.
const CONCURRENCY: usize = 32;
/// Number of removed items between two lines of progress, which takes about a second.
const ITEMS_PER_PROGRESS_LINE: usize = 500;

/// The state under the prefixes at one time.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) locks: Vec<InspectedLock>,
    pub(super) freezes: Vec<Freeze>,
    pub(super) schedules: Vec<Plan>,
}

impl Inventory {
    pub(super) async fn read(client: &Client, scope: &Scope) -> Result<Self, ClientError> {
        let mut inventory = Self::default();
        for prefix in scope.prefixes() {
            let freezes = client.freezes(prefix).await?;
            inventory.freezes.extend(freezes.freezes);
            inventory.schedules.extend(freezes.plans);
            let mut cursor = None;
            loop {
                let page = client.list(prefix, PAGE_SIZE, cursor.as_deref()).await?;
                // A listing omits values, lock-delays and the ids of waiters.
                let inspected =
                    stream::iter(&page.locks).map(|it| client.inspect_all(&it.lock, false));
                inventory
                    .locks
                    .extend(inspected.buffered(CONCURRENCY).try_collect::<Vec<_>>().await?);
                cursor = page.cursor;
                if cursor.is_none() {
                    break;
                }
                note(&format!("oarlock: found {} locks so far", inventory.locks.len()));
            }
        }
        // A lock without a revision was released between the listing and its inspection.
        inventory.locks.retain(|it| it.lock.revision.is_some());
        Ok(inventory)
    }

    pub(super) async fn remove(&self, client: &Client, reason: &str) -> Result<(), ClientError> {
        let queues = self.locks.iter().filter(|lock| !lock.waiter_ids.is_empty()).collect();
        for_each("queues", queues, |lock| remove_waiters(client, lock, reason)).await?;
        for_each("locks", self.locks.iter().collect(), |lock| clear(client, lock, reason)).await?;
        for_each("scheduled freezes", self.schedules.iter().collect(), async |it: &Plan| {
            ignore("plan-unknown", client.remove_plan(&it.plan).await)
        })
        .await?;
        let frozen: BTreeSet<&str> = self.freezes.iter().map(|it| it.name.as_str()).collect();
        for_each("frozen names", Vec::from_iter(frozen), async |name: &str| {
            client.lift_freezes(name, reason).await.map(drop)
        })
        .await
    }
}

/// Whether a lock-delay or a minimum hold time keeps the lock unavailable.
pub(super) fn is_delayed(state: &InspectedLock) -> bool {
    state.lock_delay_ms.is_some()
        || state.in_shortest_hold
        || state.lock.why.as_ref().is_some_and(|why| why.reopens_in_ms.is_some())
}

/// Clears the items concurrently, and reports the progress. `kind` names them in the plural.
async fn for_each<T, F: Future<Output = Result<(), ClientError>>>(
    kind: &str,
    items: Vec<T>,
    action: impl FnMut(T) -> F,
) -> Result<(), ClientError> {
    let total = items.len();
    let mut results = stream::iter(items).map(action).buffer_unordered(CONCURRENCY);
    let mut done: usize = 0;
    while results.try_next().await?.is_some() {
        done += 1;
        if done == total || done.is_multiple_of(ITEMS_PER_PROGRESS_LINE) {
            note(&format!("oarlock: cleared {done} of {total} {kind}"));
        }
    }
    Ok(())
}

/// Removes the waiters of a lock. An inspection lists only the first 100, so a longer queue takes
/// several. This stops when the queue no longer shrinks.
async fn remove_waiters(
    client: &Client,
    state: &InspectedLock,
    reason: &str,
) -> Result<(), ClientError> {
    let name = &state.lock.lock;
    let mut ids = state.waiter_ids.clone();
    let mut length = state.lock.queue_length;
    while !ids.is_empty() {
        // From the back, because a shared waiter could be granted once those before it are gone.
        for id in ids.iter().rev() {
            client.remove_waiter(name, id, reason).await?;
        }
        let now = client.inspect_all(name, false).await?;
        if now.lock.queue_length >= length {
            break;
        }
        (ids, length) = (now.waiter_ids, now.lock.queue_length);
    }
    Ok(())
}

/// Removes the holders, the lock-delay and the value of a lock.
async fn clear(client: &Client, state: &InspectedLock, reason: &str) -> Result<(), ClientError> {
    let lock = &state.lock;
    if lock.held || is_delayed(state) {
        // One force release revokes a limited number of grants.
        let mut holders = lock.holder_count;
        loop {
            let released = client.force_release(&lock.lock, None, reason, Some(0)).await?.released;
            holders = holders.saturating_sub(released.len() as u64);
            if holders == 0 || released.is_empty() {
                break;
            }
        }
    }
    if lock.value.is_some() {
        ignore("lock-held", client.delete_unheld_value(&lock.lock).await)?;
    }
    Ok(())
}

/// Ignores a rejection that a concurrent change has caused. The next pass sees the new state.
fn ignore<T>(kind: &str, result: Result<T, ClientError>) -> Result<(), ClientError> {
    match result {
        Err(ClientError::Refused(problem)) if problem.kind == kind => Ok(()),
        result => result.map(drop),
    }
}
