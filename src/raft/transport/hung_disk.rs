//! Detects that the log of this node has stopped completing syncs.

use std::sync::Mutex;
use std::time::Duration;

use oarlock_storage::mutex::lock;
use oarlock_storage::types::LogId;
use tokio::time::Instant;

use crate::clock;

/// A disk counts as hung if entries wait for it, and no sync completes for this long.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// Measures for how long entries have waited for the disk without any sync completing.
#[derive(Default)]
pub(super) struct HungDiskDetector(Mutex<Option<SyncWait>>);

/// The wait for the next sync after the entry `synced`.
struct SyncWait {
    synced: Option<LogId>,
    since: Instant,
}

impl HungDiskDetector {
    /// Takes a sample of the last submitted and the last synced entry. Call it at each heartbeat.
    pub(super) fn is_hung(&self, submitted: Option<LogId>, synced: Option<LogId>) -> bool {
        let mut current_wait = lock(&self.0);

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
