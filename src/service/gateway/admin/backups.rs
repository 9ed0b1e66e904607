//! Backups, which a node serves from its own disk.

use std::time::Duration;

use oarlock_core::timing::BACKUP_STALL_MAX;
use tokio::time::sleep;

use crate::Service;
use crate::replicator::Backup;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::typed;

/// Interval at which the progress of a backup is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive polls without progress after which a backup fails.
const IDLE_POLLS_MAX: u128 = BACKUP_STALL_MAX.as_millis() / POLL_INTERVAL.as_millis();

/// The work that remains before a node has flushed its current state.
#[derive(Debug, Clone, Copy)]
pub struct BackupBacklog {
    /// Log entries that are not applied yet. Each may add more rows.
    pub entries: u64,
    pub rows: u64,
}

impl Service {
    /// Creates a backup from the local state. It contains every write that was acknowledged before
    /// the call.
    pub async fn backup(&self, context: &RequestContext) -> Result<Backup, ServiceError> {
        let backup = async {
            // This node may lag behind, so the copy must reach the leader's log position.
            let applied_index = self.send(context, typed::position()).await?.body;
            Ok(self.replicator.backup(applied_index).await?)
        };

        // The duration depends on the size of the state, so only a lack of progress is an error.
        tokio::select! {
            result = backup => result,
            () = stalled(|| self.backup_backlog()) => Err(ServiceError::Overloaded(
                "the backup is making no progress; check the disk of this node, or try another \
                 node"
                    .to_owned(),
            )),
        }
    }

    /// Returns the work that remains before a backup of the current state is complete.
    pub fn backup_backlog(&self) -> BackupBacklog {
        let status = self.replicator.status();
        let entries = status.last_log_index.saturating_sub(status.applied_index);
        BackupBacklog { entries, rows: self.replicator.rows_to_back_up() }
    }
}

/// Returns when the backlog has not shrunk for [`BACKUP_STALL_MAX`].
async fn stalled(read_backlog: impl Fn() -> BackupBacklog) {
    let mut smallest = BackupBacklog { entries: u64::MAX, rows: u64::MAX };
    let mut idle_polls = 0;
    while idle_polls < IDLE_POLLS_MAX {
        let backlog = read_backlog();
        if backlog.entries < smallest.entries {
            // Applied entries add rows, so the rows are measured from their new number.
            smallest = backlog;
            idle_polls = 0;
        } else if backlog.rows < smallest.rows {
            smallest.rows = backlog.rows;
            idle_polls = 0;
        } else {
            idle_polls += 1;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backup_fails_two_minutes_after_last_progress() {
        let begun = Instant::now();
        let seconds = || begun.elapsed().as_secs();
        // For an hour, the node applies one entry every 100 s, and each adds rows. It then flushes
        // one row every 100 s.
        let backlog = || match seconds() {
            at @ 0..3_600 => BackupBacklog { entries: 36 - at / 100, rows: 10 + at },
            at => BackupBacklog {
                entries: 0,
                rows: 100_u64.saturating_sub((at - 3_600) / 100).max(90),
            },
        };
        stalled(backlog).await;
        assert_eq!(seconds(), 3_600 + 1_000 + BACKUP_STALL_MAX.as_secs() + 1);
    }
}
