//! The process-wide budget of connections on which acquires wait, and the queue for it.
//!
//! A wait in the cluster's queue occupies one connection. Thousands of waiting tasks would use up
//! the process's file descriptors, so only 25 % of them are available for waits. Further acquires
//! wait here, in FIFO order per lock.
//!
//! A lock must not starve behind long waits for other locks. A freed connection therefore goes
//! first to a lock that has no wait in the cluster's queue. Until it gets one, the first local
//! waiter of such a lock polls the cluster.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::sleep;

/// Bounds of the number of wait connections.
const CONNECTIONS_MIN: usize = 8;
const CONNECTIONS_MAX: usize = 4_096;
/// Time between two polls of the whole process: at most 200 per second.
const POLL_SPACING: Duration = Duration::from_millis(5);

static PROCESS_QUEUE: LazyLock<Arc<WaitQueue>> = LazyLock::new(|| {
    let descriptor_limit = match getrlimit(Resource::Nofile).current {
        Some(limit) => usize::try_from(limit).unwrap_or(usize::MAX),
        None => usize::MAX,
    };
    WaitQueue::new((descriptor_limit / 4).clamp(CONNECTIONS_MIN, CONNECTIONS_MAX))
});

/// Hash of a cluster's endpoints and the names of the requested locks.
pub(crate) type LockKey = u64;

/// Limits how many acquires of this process wait in the cluster, because each occupies a
/// connection. Further acquires wait here until a connection is free.
pub(crate) struct WaitQueue {
    // The standard mutex: it is never held across an await.
    state: Mutex<QueueState>,
    /// Held for [`POLL_SPACING`] before each poll. It is fair, so the locks take turns.
    poll_mutex: tokio::sync::Mutex<()>,
}

/// The mutex-protected state of the client's local wait queue: the number of free wait connections,
/// and the acquires that wait for each lock.
#[derive(Default)]
struct QueueState {
    /// Unused wait connections. Zero while there is a local waiter.
    free_connections: usize,
    last_ticket: u64,
    locks: HashMap<LockKey, LockWaits>,
    /// The locks with local waiters, in the order in which they get a connection.
    ranking: BTreeSet<Rank>,
}

/// The acquires of this process that wait for one lock, either in the cluster or locally for a free
/// connection.
#[derive(Default)]
struct LockWaits {
    /// The number of waiters that have a connection.
    connected: usize,
    /// The other waiters, by ticket number.
    local: BTreeMap<u64, Arc<Notify>>,
}

/// The order in which locks with local waiters get a freed wait connection: first those that have
/// no waiter in the cluster's queue, then by arrival.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_connection: bool,
    first_ticket: u64,
    key: LockKey,
}

impl LockWaits {
    /// Returns `None` if the lock has no local waiter, and so needs no connection.
    fn rank(&self, key: LockKey) -> Option<Rank> {
        let first_ticket = *self.local.keys().next()?;
        Some(Rank { has_connection: self.connected > 0, first_ticket, key })
    }
}

impl QueueState {
    /// Changes the waits of a lock, updates its rank, and wakes its first local waiter.
    fn edit<T>(&mut self, key: LockKey, change: impl FnOnce(&mut LockWaits) -> T) -> T {
        let waits = self.locks.entry(key).or_default();

        // The rank is derived from the waits, so remove the old one while it can still be computed.
        if let Some(old_rank) = waits.rank(key) {
            self.ranking.remove(&old_rank);
        }
        let result = change(waits);
        if let Some(new_rank) = waits.rank(key) {
            self.ranking.insert(new_rank);
        }

        // The change may have made it the first waiter's turn to poll.
        if let Some(first_waiter) = waits.local.values().next() {
            first_waiter.notify_one();
        } else if waits.connected == 0 {
            self.locks.remove(&key);
        }
        result
    }

    /// Gives unused connections to local waiters.
    fn dispatch(&mut self) {
        while self.free_connections > 0
            && let Some(&Rank { key, .. }) = self.ranking.first()
        {
            self.free_connections -= 1;

            // A ticket that is no longer among the local waiters has a connection.
            self.edit(key, |waits| {
                waits.connected += 1;
                if let Some((_, waiter)) = waits.local.pop_first() {
                    waiter.notify_one();
                }
            });
        }
    }
}

impl WaitQueue {
    pub(crate) fn of_process() -> Arc<Self> {
        Arc::clone(&PROCESS_QUEUE)
    }

    pub(crate) fn new(connections: usize) -> Arc<Self> {
        let state =
            Mutex::new(QueueState { free_connections: connections, ..QueueState::default() });
        Arc::new(Self { state, poll_mutex: tokio::sync::Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a waiter, which gets a connection immediately if one is unused.
    pub(crate) fn join(&self, key: LockKey) -> Ticket<'_> {
        let changed = Arc::new(Notify::new());
        let mut state = self.state();
        state.last_ticket += 1;
        let number = state.last_ticket;

        // No local waiter exists while a connection is unused, so this overtakes nobody.
        if state.free_connections > 0 {
            state.free_connections -= 1;
            state.locks.entry(key).or_default().connected += 1;
        } else {
            state.edit(key, |waits| waits.local.insert(number, Arc::clone(&changed)));
        }
        Ticket { queue: self, key, number, changed }
    }
}

/// The next action of a waiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitAction {
    /// Wait in the cluster's queue.
    Connect,
    /// Try to acquire without waiting.
    Poll,
}

/// A waiter's position in the local queue, and later its connection. Dropping it frees either.
pub(crate) struct Ticket<'a> {
    queue: &'a WaitQueue,
    key: LockKey,
    number: u64,
    changed: Arc<Notify>,
}

impl Ticket<'_> {
    /// Returns `None` while an earlier waiter for the same lock goes first.
    pub(crate) fn action(&self) -> Option<WaitAction> {
        let state = self.queue.state();
        let waits = state.locks.get(&self.key)?;

        // A waiter with a connection is not in the local queue.
        if !waits.local.contains_key(&self.number) {
            return Some(WaitAction::Connect);
        }

        // Earlier waiters go first, whether they wait in the cluster's queue or in this one.
        let is_first = waits.connected == 0 && waits.local.keys().next() == Some(&self.number);
        if is_first { Some(WaitAction::Poll) } else { None }
    }

    async fn wait_for_action(&self, predicate: impl Fn(Option<WaitAction>) -> bool) {
        while !predicate(self.action()) {
            self.changed.notified().await;
        }
    }

    /// Waits for the next action. A poll is delayed by `backoff` and by the process's rate limit.
    pub(crate) async fn next_action(&self, backoff: Duration) -> WaitAction {
        self.wait_for_action(|action| action.is_some()).await;

        // A connection that is assigned during the delay makes the poll unnecessary.
        let connected = self.wait_for_action(|action| action == Some(WaitAction::Connect));
        let poll_due = async {
            sleep(backoff).await;
            let _poll_guard = self.queue.poll_mutex.lock().await;
            sleep(POLL_SPACING).await;
        };
        tokio::select! {
            biased;
            () = connected => WaitAction::Connect,
            () = poll_due => WaitAction::Poll,
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state();
        let had_connection = state.edit(self.key, |waits| {
            // A ticket is either among the local waiters or has a connection.
            let had_connection = waits.local.remove(&self.number).is_none();
            if had_connection {
                waits.connected -= 1;
            }
            had_connection
        });

        if had_connection {
            state.free_connections += 1;
        }
        state.dispatch();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_connection_goes_to_lock_without_one() {
        let queue = WaitQueue::new(2);
        let [first, _second, third, other, behind] = [1, 1, 1, 2, 2].map(|key| queue.join(key));
        assert_eq!([&first, &third].map(Ticket::action), [Some(WaitAction::Connect), None]);
        assert_eq!([&other, &behind].map(Ticket::action), [Some(WaitAction::Poll), None]);
        drop(first);
        assert_eq!(
            [&third, &other, &behind].map(Ticket::action),
            [None, Some(WaitAction::Connect), None]
        );
    }

    #[test]
    fn dropped_tickets_leave_no_state() {
        let queue = WaitQueue::new(1);
        let [connected, polling, behind] = [1, 2, 2].map(|key| queue.join(key));
        drop(polling);
        assert_eq!(behind.action(), Some(WaitAction::Poll));
        drop((connected, behind));
        let state = queue.state();
        assert_eq!((state.free_connections, state.locks.len(), state.ranking.len()), (1, 0, 0));
    }
}
