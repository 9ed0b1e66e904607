//! System records: small texts under keys, apart from all locks. Their content (invitations,
//! removed nodes) has no meaning here. Records are changed by compare and set, so that the second
//! of two concurrent writers learns that the state has changed.
//!
//! Records appear in no list, watch or history, and do not expire. Their revisions are a sequence
//! of their own. No revision is given twice, not even to a record that was deleted and written
//! again.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::state::dirty_rows::DirtyRows;
use crate::state::row_key::RowKey;
use crate::types::command::RecordPrecondition;
use crate::types::ids::{RecordKey, RecordValue, Revision};
use crate::types::limits::{CREDENTIAL_RECORDS, KEPT_RECORDS, RECORD_CHANGES_KEPT, count};
use crate::types::outcome::{CommandResult, Outcome, Rejection};

/// One record. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The content of the record.
    pub value: RecordValue,
    /// The revision of its last change.
    pub revision: Revision,
}

/// All records, and the last revision that was given.
#[derive(Debug, Clone, Default)]
pub(crate) struct SystemRecords {
    pub(crate) kept: BTreeMap<RecordKey, Record>,
    pub(crate) revision: Revision,
    /// The keys of the latest changes, each with the last revision after it. No part of the
    /// replicated state.
    changed: VecDeque<(Revision, RecordKey)>,
    /// `changed` lacks no change after which the last revision was this one or higher.
    complete_from: Revision,
}

impl SystemRecords {
    pub(crate) fn new(kept: BTreeMap<RecordKey, Record>, revision: Revision) -> Self {
        let complete_from = Revision(revision.0.saturating_add(1));
        Self { kept, revision, changed: VecDeque::new(), complete_from }
    }

    /// See [`Machine::records_changed_since`](crate::machine::Machine::records_changed_since).
    pub(crate) fn changed_since(&self, seen: Revision) -> Option<impl Iterator<Item = &RecordKey>> {
        // A deletion gives no revision, so changes at `seen` may be new to the reader.
        let newer = self.changed.iter().rev().take_while(move |(revision, _)| *revision >= seen);
        (seen >= self.complete_from).then(|| newer.map(|(_, key)| key))
    }

    fn record_change(&mut self, key: &RecordKey) {
        if self.changed.len() >= RECORD_CHANGES_KEPT
            && let Some((forgotten, _)) = self.changed.pop_front()
        {
            self.complete_from = Revision(forgotten.0.saturating_add(1));
        }
        self.changed.push_back((self.revision, key.clone()));
    }

    /// Deletes the records of a state that comes from a backup, because they describe another
    /// cluster, except those under [`KEPT_RECORDS`] and [`CREDENTIAL_RECORDS`]. Their revisions are
    /// not given again.
    pub(crate) fn forget(&mut self, dirty: &mut DirtyRows) {
        let is_kept = |key: &RecordKey| {
            [KEPT_RECORDS, CREDENTIAL_RECORDS].iter().any(|kept| key.as_str().starts_with(kept))
        };
        let forgotten: Vec<_> = self.kept.keys().filter(|key| !is_kept(key)).cloned().collect();
        for key in forgotten {
            self.kept.remove(&key);
            self.record_change(&key);
            dirty.deleted(RowKey::Record(key));
        }
    }

    /// Writes or deletes a record if it is as expected.
    pub(crate) fn put(
        &mut self,
        key: &RecordKey,
        value: Option<&RecordValue>,
        expected: RecordPrecondition,
        limit: usize,
        dirty: &mut DirtyRows,
    ) -> CommandResult {
        let known = self.kept.get(key).map(|record| record.revision);
        let fits = match expected {
            RecordPrecondition::Anything => true,
            RecordPrecondition::Absent => known.is_none(),
            RecordPrecondition::At(revision) => known == Some(revision),
        };
        if !fits {
            return Err(Rejection::RecordChanged { revision: known });
        }
        let Some(value) = value else {
            if self.kept.remove(key).is_some() {
                self.record_change(key);
                dirty.deleted(RowKey::Record(key.clone()));
            }
            return Ok(Outcome::RecordPut(None));
        };
        if known.is_none() && self.kept.len() >= limit {
            return Err(Rejection::RecordsFull { limit: count(limit) });
        }
        let revision = Revision(self.revision.0.saturating_add(1));
        self.revision = revision;
        self.record_change(key);
        dirty.changed(RowKey::RecordRevision);
        let row = RowKey::Record(key.clone());
        match known {
            Some(_) => dirty.changed(row),
            None => dirty.created(row),
        }
        self.kept.insert(key.clone(), Record { value: value.clone(), revision });
        Ok(Outcome::RecordPut(Some(revision)))
    }
}
