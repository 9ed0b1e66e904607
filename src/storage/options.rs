//! Settings of the state on disk.

use std::path::PathBuf;
use std::time::Duration;

/// Page cache of sled.
const CACHE_BYTES_DEFAULT: u64 = 16 * 1024 * 1024;
/// Shortest time between two log positions of the view. A restart replays as much of the log, or more if
/// the machine was busy. A shorter interval would write rows more often that soon change again; a
/// longer one would block apply for longer while rows are made.
const BATCH_INTERVAL_DEFAULT: Duration = Duration::from_millis(200);

/// Maximum number of changed rows taken at once, under the lock that apply waits for: some milliseconds
/// of work. On a busy machine seconds pass between two log positions of the view, and taking all rows
/// of that time at once would last as long as an election.
const BATCH_ROWS_MAX: usize = 2_048;

/// Location and settings of the state.
#[derive(Debug, Clone)]
pub struct Options {
    /// The node's data directory.
    pub dir: PathBuf,
    /// Cluster id in the node's identity. Files of another cluster are refused.
    pub cluster_id: u128,
    /// sled's page cache.
    pub cache_bytes: u64,
    /// Shortest time between two log positions of the view. If it is zero, the writer never pauses.
    pub batch_interval: Duration,
    pub batch_rows_max: usize,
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
        }
    }
}
