//! Makes a busy connection yield, so that Raft and the other connections get their turn.
//!
//! All tasks of a node share one run queue. A request that the node rejects or serves by itself
//! waits for nothing, so its task would go on with the next one of a pipeline. With hundreds of such
//! connections, one pass over the queue outlasts the leader lease. A *turn* is therefore about as much
//! work as one HTTP request. A connection that has waited for its socket starts a new turn, so a
//! client that waits for each response never causes a yield.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The work of one turn, in Redis commands.
const COMMANDS_PER_TURN: usize = 32;

/// The work that a connection has done since it last waited.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    commands: AtomicUsize,
}

impl Turn {
    /// Starts a new turn, because the connection waits.
    pub(super) fn restart(&self) {
        self.commands.store(0, Relaxed);
    }

    pub(crate) fn count_commands(&self, commands: usize) {
        self.commands.fetch_add(commands, Relaxed);
    }

    pub(crate) async fn yield_if_over(&self) {
        if self.commands.load(Relaxed) >= COMMANDS_PER_TURN {
            tokio::task::yield_now().await;
            self.restart();
        }
    }

    /// Waits until an HTTP request may start, which takes a whole turn.
    pub(crate) async fn take_for_request(&self) {
        self.yield_if_over().await;
        self.count_commands(COMMANDS_PER_TURN);
    }
}
