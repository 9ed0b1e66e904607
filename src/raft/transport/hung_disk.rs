//! Detects that the log of this node has stopped completing syncs.

use std::sync::Mutex;
use std::time::Duration;

use oarlock_storage::mutex::lock;
use oarlock_storage::types::LogId;
use tokio::time::Instant;

use crate::clock;

/// A disk counts as hung if entries wait for it, and no sync completes for this long.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// Tracks the last synced entry while further entries wait for the disk, and since when they wait.
#[derive(Default)]
pub(super) struct HungDiskDetector(Mutex<Option<(Option<LogId>, Instant)>>);

impl HungDiskDetector {
    /// Takes a sample of the last submitted and the last synced entry. Call it at each heartbeat.
    pub(super) fn is_hung(&self, submitted: Option<LogId>, synced: Option<LogId>) -> bool {
        let mut waiting = lock(&self.0);
        if submitted == synced {
            *waiting = None;
            return false;
        }

        let now = clock::timer_now();
        waiting.take_if(|(synced_before, _)| *synced_before != synced);
        let (_, since) = waiting.get_or_insert((synced, now));
        now - *since >= HUNG_AFTER
    }
}
