//! The state that the records of a log add up to: vote, bounds of the log, last committed id.
//!
//! It is calculated in three places: where operations are submitted, where they are written (its
//! value goes into the header of the next segment), and where they are read back. An entry that
//! does not follow the one before it is refused, so no gap can arise.

use std::io;

use serde::{Deserialize, Serialize};

use crate::types::{LogId, Vote};

/// Effect of one record.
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
    /// The newest entry, or the last purged one if there is none.
    pub(super) last: Option<LogId>,
}

impl LogMetadata {
    /// Applies one record. The error says why it cannot follow the records before it.
    pub(super) fn apply(&mut self, effect: RecordEffect) -> io::Result<()> {
        match effect {
            RecordEffect::Nothing => {}
            RecordEffect::Vote(vote) => self.vote = Some(vote),
            RecordEffect::Committed(committed) => self.committed = Some(committed),
            RecordEffect::Entry(id) => {
                // Without an entry before it, any index will do.
                if let Some(last) = self.last.filter(|last| last.index + 1 != id.index) {
                    let why = format!("entry {} does not follow entry {}", id.index, last.index);
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
                }
                self.first = self.first.or(Some(id.index));
                self.last = Some(id);
            }
            RecordEffect::TruncateAfter(upto) => self.truncate_after(upto),
            RecordEffect::Purge(upto) => self.purge(upto),
        }
        Ok(())
    }

    fn truncate_after(&mut self, upto: Option<LogId>) {
        let Some(first) = self.first else { return };
        match upto {
            Some(upto) if self.last.is_some_and(|last| last.index <= upto.index) => {}
            Some(upto) if upto.index >= first => self.last = Some(upto),
            Some(_) | None => {
                self.first = None;
                self.last = self.purged;
            }
        }
    }

    fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.first = None;
            self.last = Some(upto);
        } else {
            self.first = self.first.map(|first| first.max(upto.index + 1));
        }
    }
}
