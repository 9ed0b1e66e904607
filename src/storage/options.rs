//! Configuration of the state machine's storage.

use std::path::PathBuf;
use std::time::Duration;

use crate::snapshot::SnapshotFile;

/// Page cache of sled.
const CACHE_BYTES_DEFAULT: u64 = 16 * 1024 * 1024;
/// Default minimum time between two checkpoints of the state store. A restart replays about this
/// much of the log, or more if the host was busy. A shorter interval would write more rows that are
/// about to change again. A longer one would block apply for longer while dirty rows are collected.
const BATCH_INTERVAL_DEFAULT: Duration = Duration::from_millis(200);

/// Default maximum number of rows in one batch, which is a few milliseconds of work.
///
/// Dirty rows are collected under the mutex that apply needs. On a busy host, seconds can pass
/// between two checkpoints, and collecting all rows of that period in one batch would block apply
/// for as long as an election takes.
const BATCH_ROWS_MAX: usize = 2_048;

/// Default bytes of obsolete row versions that a store may have in addition to the size of its live
/// rows, so that a small store is not compacted constantly.
const OBSOLETE_BYTES_ALLOWED: u64 = 32 * 1024 * 1024;

/// Location and tuning of the state store and the snapshots.
#[derive(Debug, Clone)]
pub struct Options {
    /// The node's data directory.
    pub dir: PathBuf,
    /// The cluster id from the node's identity. Files with another cluster id are rejected.
    pub cluster_id: u128,
    /// Size of sled's page cache.
    pub cache_bytes: u64,
    /// Minimum time between two checkpoints of the state store. Zero also disables the throttling
    /// of the flusher.
    pub batch_interval: Duration,
    /// Maximum number of dirty rows that are collected in one batch.
    pub batch_rows_max: usize,
    /// The state store is compacted when its obsolete bytes exceed its live bytes by this much.
    pub obsolete_bytes_allowed: u64,
}

impl Options {
    /// Returns the default settings.
    pub fn new(dir: PathBuf, cluster_id: u128) -> Self {
        Self {
            dir,
            cluster_id,
            cache_bytes: CACHE_BYTES_DEFAULT,
            batch_interval: BATCH_INTERVAL_DEFAULT,
            batch_rows_max: BATCH_ROWS_MAX,
            obsolete_bytes_allowed: OBSOLETE_BYTES_ALLOWED,
        }
    }

    /// Returns the size of sled's files above which a store is *oversized*, and is replaced whatever
    /// its rows say. sled's files take about twice the bytes that were written to it, so a store
    /// that was just built from this snapshot is well below the bound.
    pub(crate) fn store_bytes_max(&self, snapshot: Option<&SnapshotFile>) -> u64 {
        3 * snapshot.map_or(0, SnapshotFile::bytes) + 4 * self.obsolete_bytes_allowed
    }
}
