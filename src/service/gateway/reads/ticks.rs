//! Reads the ticks of scheduled jobs from the state of this node, to explain a rejection.

use oarlock_core::history::PastGrant;
use oarlock_core::ids::LockName;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::TickRun;
use oarlock_core::query::history_search::HistorySearch;

use crate::Service;
use crate::read::chunked::{GRANTS_PER_CHUNK, read_in_chunks};

impl Service {
    /// Returns the run of the lock's last tick.
    pub fn last_tick(&self, name: &LockName) -> Option<TickRun> {
        self.replicator.with_machine(|machine| machine.last_tick(name).cloned())
    }

    /// Returns the latest grant of a lock, if it is held or still in the history.
    pub async fn latest_grant(&self, name: &LockName) -> Option<PastGrant> {
        let search = HistorySearch::new(name.clone(), None, 1);
        let replicator = self.replicator.as_ref();
        let page = read_in_chunks(replicator, search, GRANTS_PER_CHUNK, Machine::search_history);
        page.await.grants.into_iter().next()
    }
}
