//! Queues the clients of one node that block on the same list.
//!
//! If a push woke all of them, each would propose a pop, and all but one would lose a conflict on
//! the list. The next push would wait behind those losers, so that passing on a lock would take
//! longer with every waiter. Only the first client in each queue therefore watches the list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oarlock_core::ids::LockName;
use tokio::sync::Notify;

/// The blocked clients of each list, in the order of their arrival.
#[derive(Default)]
pub(crate) struct PopQueues(Mutex<Queues>);

#[derive(Default)]
struct Queues {
    next_ticket: u64,
    /// The clients of each list by their tickets. No queue is empty.
    by_list: BTreeMap<LockName, BTreeMap<u64, Arc<Notify>>>,
}

/// The place of one blocked command in the queues of its lists. Dropping it leaves the queues.
pub(crate) struct QueuedPop<'a> {
    queues: &'a PopQueues,
    lists: BTreeSet<LockName>,
    ticket: u64,
    promoted: Arc<Notify>,
}

impl PopQueues {
    /// Adds a command to the end of the queue of each of its lists.
    pub(crate) fn join(&self, lists: BTreeSet<LockName>) -> QueuedPop<'_> {
        let mut queues = self.lock();
        let ticket = queues.next_ticket;
        queues.next_ticket += 1;

        let promoted = Arc::<Notify>::default();
        for list in &lists {
            queues.by_list.entry(list.clone()).or_default().insert(ticket, Arc::clone(&promoted));
        }
        QueuedPop { queues: self, lists, ticket, promoted }
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QueuedPop<'_> {
    /// Returns the lists in whose queues this command is the first.
    pub(crate) fn watched_lists(&self) -> BTreeSet<LockName> {
        let queues = self.queues.lock();
        let mut watched = self.lists.clone();
        watched.retain(|list| {
            let first = queues.by_list.get(list).and_then(|queue| queue.keys().next());
            first == Some(&self.ticket)
        });
        watched
    }

    /// Waits until this command has become the first in another queue.
    pub(crate) async fn promoted(&self) {
        self.promoted.notified().await;
    }
}

impl Drop for QueuedPop<'_> {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        for list in &self.lists {
            let Some(queue) = queues.by_list.get_mut(list) else { continue };
            queue.remove(&self.ticket);
            match queue.first_key_value() {
                Some((ticket, next)) if *ticket > self.ticket => next.notify_one(),
                // The command was not the first, so the list is still watched.
                Some(_) => {}
                None => drop(queues.by_list.remove(list)),
            }
        }
    }
}
