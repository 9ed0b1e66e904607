//! Read access to the progress of the log, for the checks that a node and its peers perform on
//! each other.

use std::ops::Range;
use std::sync::Arc;

use crate::log::metadata::LogMetadata;
use crate::log::shared::SharedLog;
use crate::types::{LogId, Vote};

/// A handle that reads which entries of the log are synced and committed. It does not keep the
/// writer thread alive.
pub struct LogObserver(pub(super) Arc<SharedLog>);

/// The part of the log's state that has been fsynced and would survive a power loss.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DurableState {
    pub vote: Option<Vote>,
    /// The id of the last fsynced entry.
    pub last: Option<LogId>,
    /// The last entry that is known to be both committed and fsynced.
    pub committed: Option<LogId>,
}

impl LogObserver {
    /// Returns the fsynced state.
    pub fn durable(&self) -> DurableState {
        let state = self.0.state();
        let LogMetadata { vote, last, .. } = state.durable;
        DurableState { vote, last, committed: state.synced_commit }
    }

    /// Returns the id of the last entry, whether or not it is fsynced.
    pub fn last_submitted(&self) -> Option<LogId> {
        self.0.state().metadata.last
    }

    /// Returns the size of the log's segments on disk.
    pub fn bytes(&self) -> u64 {
        self.0.state().segments.1
    }

    /// Returns the encoded size of the entries in a range of indexes. Purged entries count as zero.
    pub fn bytes_in(&self, indexes: Range<u64>) -> u64 {
        self.0.state().entry_index.bytes_in(indexes.start, indexes.end)
    }

    /// Returns the known committed ids that are closest to `index`: the id at `index` if the log
    /// has it, and otherwise the nearest ones before and after it.
    pub fn committed_near(&self, index: u64) -> Vec<LogId> {
        let state = self.0.state();

        // Of the purged entries, only the last one and each leader's first commit are known. Their
        // terms bound the term at `index`, which lets the caller detect a different history.
        if let Some(purged) = state.metadata.purged
            && purged.index >= index
        {
            return match state.first_commits.iter().rfind(|id| id.index <= index) {
                Some(&earlier) => vec![earlier, purged],
                None => vec![purged],
            };
        }

        // An uncommitted entry may still be replaced, so its id proves nothing.
        let is_committed =
            state.metadata.committed.is_some_and(|committed| committed.index >= index);
        if !is_committed {
            return Vec::new();
        }

        // The entry may be on disk, so it is read without the mutex. If that fails, no id is known.
        let bytes_max = usize::MAX;
        let entries = state.entry_index.find(index, index.saturating_add(1), bytes_max);
        drop(state);
        entries.into_iter().filter_map(|entry| Some(entry.read().ok()?.log_id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::log::{LogOptions, manual_writer};
    use crate::testing::MemoryFiles;
    use crate::types::LogEntry;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(Vote::new(term, 1).leader_id().to_committed(), index)
    }

    #[tokio::test]
    async fn entry_of_deposed_leader_is_never_reported_as_committed() {
        let options = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        let opened = manual_writer::open(Arc::new(MemoryFiles::new()), options, fatal);
        let (mut log, mut writer) = opened.expect("the log opens");
        let observer = log.observer();
        let mut sync = || {
            writer.begin();
            writer.finish();
        };

        // The node leads term 1, and cannot commit entry 1.
        let entries = [id(1, 0), id(1, 1)].map(LogEntry::new_blank);
        log.append(entries, IOFlushed::noop()).await.expect("the append succeeds");
        log.save_committed(Some(id(1, 0))).await.expect("the commit index is saved");
        sync();

        // It installs a snapshot of term 2, and follows while its next sync is slow.
        log.purge(id(2, 8)).await.expect("the log is purged");
        log.append([LogEntry::new_blank(id(2, 9))], IOFlushed::noop())
            .await
            .expect("the append succeeds");
        log.save_committed(Some(id(2, 9))).await.expect("the commit index is saved");
        assert_eq!(observer.durable().committed, Some(id(1, 0)));
        sync();
        assert_eq!(observer.durable().committed, Some(id(2, 9)));

        // Within one leadership, a later commit also covers the synced entries.
        log.append([LogEntry::new_blank(id(2, 10))], IOFlushed::noop())
            .await
            .expect("the append succeeds");
        sync();
        log.append([LogEntry::new_blank(id(2, 11))], IOFlushed::noop())
            .await
            .expect("the append succeeds");
        log.save_committed(Some(id(2, 11))).await.expect("the commit index is saved");
        assert_eq!(observer.durable().committed, Some(id(2, 10)));
    }
}
