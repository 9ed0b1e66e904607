//! Detects that the log of this node has stopped completing syncs.

use std::sync::Mutex;
use std::time::Duration;

use oarlock_storage::log::LogObserver;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::LogId;
use tokio::time::Instant;

use crate::clock;

/// A disk counts as hung if entries wait for it, and no sync completes for this long.
pub const HUNG_AFTER: Duration = Duration::from_secs(10);

/// Measures for how long entries have waited for the disk without any sync completing.
pub struct HungDiskDetector {
    log: LogObserver,
    current_wait: Mutex<Option<SyncWait>>,
}

/// The wait for the next sync after the entry `synced`.
struct SyncWait {
    synced: Option<LogId>,
    since: Instant,
}

impl HungDiskDetector {
    pub fn new(log: LogObserver) -> Self {
        Self { log, current_wait: Mutex::default() }
    }

    pub fn last_synced(&self) -> Option<LogId> {
        self.log.durable().last
    }

    /// Takes a sample of the last submitted and the last synced entry. A wait counts from the first
    /// sample that sees it, so call this regularly.
    pub fn is_hung(&self) -> bool {
        let mut current_wait = lock(&self.current_wait);
        let (submitted, synced) = (self.log.last_submitted(), self.last_synced());

        // An idle disk completes no syncs either, but is not hung.
        if submitted == synced {
            *current_wait = None;
            return false;
        }

        // Each completed sync starts a new wait.
        let now = clock::timer_now();
        current_wait.take_if(|wait| wait.synced != synced);
        let wait = current_wait.get_or_insert(SyncWait { synced, since: now });
        now - wait.since >= HUNG_AFTER
    }
}
