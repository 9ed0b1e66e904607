//! Read access to the progress of the log, for the checks that a node and its peers perform on
//! each other.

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
    /// The last entry that is known to be committed, capped at `last`.
    pub committed: Option<LogId>,
}

impl LogObserver {
    /// Returns the fsynced state.
    pub fn durable(&self) -> DurableState {
        let state = self.0.state();
        let LogMetadata { vote, last, .. } = state.durable;
        DurableState { vote, last, committed: state.metadata.committed.min(last) }
    }

    /// Returns the id of the last entry, whether or not it is fsynced.
    pub fn last_submitted(&self) -> Option<LogId> {
        self.0.state().metadata.last
    }

    /// Returns the known committed ids that are closest to `index`: the id at `index` if the log
    /// has it, and otherwise the nearest ones before and after it.
    pub fn committed_near(&self, index: u64) -> Vec<LogId> {
        let found = {
            let state = self.0.state();
            if let Some(purged) = state.metadata.purged.filter(|purged| purged.index >= index) {
                let before = state.first_commits.iter().rfind(|id| id.index <= index);
                return before.copied().into_iter().chain([purged]).collect();
            }
            if state.metadata.committed.is_none_or(|committed| committed.index < index) {
                return Vec::new();
            }
            state.table.find(index, index.saturating_add(1), usize::MAX)
        };
        found.into_iter().filter_map(|entry| Some(entry.read().ok()?.log_id)).collect()
    }
}
