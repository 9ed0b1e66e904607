//! The metadata of the log: the vote, the first and last entry, and the commit position.
//!
//! The metadata is derived by applying the effect of each record in order. The same code runs when
//! an operation is submitted, when it is written, and when it is replayed during recovery. It
//! rejects an entry whose index does not follow the previous one, so the log cannot have gaps.

use std::io;

use serde::{Deserialize, Serialize};

use crate::types::{LogId, Vote};

/// The change that one log record makes to the [`LogMetadata`].
#[derive(Debug, Clone, Copy)]
pub(super) enum RecordEffect {
    Nothing,
    Entry(LogId),
    Vote(Vote),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
    Committed(LogId),
}

/// The state of a log without its entries. Persisted in segment headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogMetadata {
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// Index of the oldest entry that can be read; `None` without entries.
    pub(super) first: Option<u64>,
    /// The last entry, or the last purged entry if the log has no entries.
    pub(super) last: Option<LogId>,
}

/// Returns the latest entry that is known to be committed and to be in a log that ends at `last`.
///
/// A quorum can commit an entry before this node has stored it, so `committed` may be ahead of
/// `last`. That does not make `last` committed: it may be an entry of a deposed leader, which a
/// snapshot is about to replace. Only two entries of the same leader are certainly on one history.
pub(super) fn last_committed_in_log(
    committed: Option<LogId>,
    last: Option<LogId>,
) -> Option<LogId> {
    let committed = committed?;
    let last = last?;
    if committed <= last {
        return Some(committed);
    }
    (last.committed_leader_id() == committed.committed_leader_id()).then_some(last)
}

impl LogMetadata {
    /// Applies the effect of one record. Fails if an entry would leave a gap.
    pub(super) fn apply(&mut self, effect: RecordEffect) -> io::Result<()> {
        match effect {
            // The record only structures the segment, as its header does.
            RecordEffect::Nothing => {}
            RecordEffect::Vote(vote) => self.vote = Some(vote),
            RecordEffect::Committed(committed) => self.committed = Some(committed),
            RecordEffect::Entry(id) => {
                // The first entry of an empty log may have any index.
                if let Some(last) = self.last
                    && last.index + 1 != id.index
                {
                    let message =
                        format!("entry {} does not follow entry {}", id.index, last.index);
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
                }
                self.first = self.first.or(Some(id.index));
                self.last = Some(id);
            }
            RecordEffect::TruncateAfter(last_kept) => self.truncate_after(last_kept),
            RecordEffect::Purge(upto) => self.purge(upto),
        }
        Ok(())
    }

    /// Removes the entries after `last_kept`, or all entries if it is `None`.
    fn truncate_after(&mut self, last_kept: Option<LogId>) {
        // A log without entries has nothing to remove.
        let Some(first) = self.first else { return };
        match last_kept {
            // No entry follows it.
            Some(kept) if self.last.is_some_and(|last| last.index <= kept.index) => {}
            Some(kept) if kept.index >= first => self.last = Some(kept),
            // No entry remains, so the log continues after the last purged one.
            Some(_) | None => {
                self.first = None;
                self.last = self.purged;
            }
        }
    }

    /// Removes the entries up to and including `upto`.
    fn purge(&mut self, upto: LogId) {
        let is_already_purged = self.purged.is_some_and(|purged| purged.index >= upto.index);
        if is_already_purged {
            return;
        }

        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            // No entry remains. After a snapshot is installed, `upto` can be beyond the last entry,
            // and the log continues from there.
            self.first = None;
            self.last = Some(upto);
        } else {
            self.first = self.first.map(|first| first.max(upto.index + 1));
        }
    }
}
