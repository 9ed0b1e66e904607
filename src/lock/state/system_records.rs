//! System records: a small key-value store for the cluster's own data, such as join tokens and
//! removed nodes. The state machine does not interpret the values.
//!
//! Records are modified by compare-and-set, so that the second of two concurrent writers detects
//! the conflict. They do not expire, and appear in no listing, watch or history. They have their
//! own sequence of revisions, and a revision is never reused, even if a record is deleted and
//! written again.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::state::dirty_rows::DirtyRows;
use crate::state::row_key::RowKey;
use crate::types::command::RecordPrecondition;
use crate::types::ids::{RecordKey, RecordValue, Revision};
use crate::types::limits::{CREDENTIAL_RECORDS, KEPT_RECORDS, RECORD_CHANGES_MAX, count};
use crate::types::outcome::{CommandResult, Outcome, Rejection};

/// A system record: a value in the cluster's internal key-value store, with its revision.
/// Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The content of the record.
    pub value: RecordValue,
    /// The revision of its last change.
    pub revision: Revision,
}

/// A small replicated key-value store in the state machine for the cluster's own data, such as
/// credentials, join tokens and scheduled freezes.
#[derive(Debug, Clone, Default)]
pub(crate) struct SystemRecords {
    pub(crate) by_key: BTreeMap<RecordKey, Record>,
    pub(crate) revision: Revision,
    /// The most recently changed keys, each with the revision after the change. Not part of the
    /// replicated state.
    changed: VecDeque<(Revision, RecordKey)>,
    /// `changed` is complete from this revision on.
    complete_from: Revision,
}

impl SystemRecords {
    pub(crate) fn new(by_key: BTreeMap<RecordKey, Record>, revision: Revision) -> Self {
        let complete_from = Revision(revision.0.saturating_add(1));
        Self { by_key, revision, changed: VecDeque::new(), complete_from }
    }

    /// See [`Machine::records_changed_since`](crate::machine::Machine::records_changed_since).
    pub(crate) fn changed_since(&self, seen: Revision) -> Option<impl Iterator<Item = &RecordKey>> {
        // The changes since then have been evicted, or precede the loading of this state.
        if seen < self.complete_from {
            return None;
        }

        // A deletion does not advance the revision, so the reader may have missed changes at `seen`
        // itself.
        let newer = self.changed.iter().rev().take_while(move |(revision, _)| *revision >= seen);
        Some(newer.map(|(_, key)| key))
    }

    fn record_change(&mut self, key: &RecordKey) {
        if self.changed.len() >= RECORD_CHANGES_MAX
            && let Some((evicted_revision, _)) = self.changed.pop_front()
        {
            self.complete_from = Revision(evicted_revision.0.saturating_add(1));
        }
        self.changed.push_back((self.revision, key.clone()));
    }

    /// Deletes the records of a restored state, which describe another cluster, except those under
    /// [`KEPT_RECORDS`] and [`CREDENTIAL_RECORDS`]. Their revisions are not reused.
    pub(crate) fn forget(&mut self, dirty: &mut DirtyRows) {
        let obsolete_keys: Vec<_> =
            self.by_key.keys().filter(|key| !survives_restore(key)).cloned().collect();
        for key in obsolete_keys {
            self.by_key.remove(&key);
            self.record_change(&key);
            dirty.deleted(RowKey::Record(key));
        }
    }

    /// Writes or deletes a record if the precondition holds.
    pub(crate) fn put(
        &mut self,
        key: &RecordKey,
        value: Option<&RecordValue>,
        precondition: RecordPrecondition,
        limit: usize,
        dirty: &mut DirtyRows,
    ) -> CommandResult {
        let current_revision = self.by_key.get(key).map(|record| record.revision);
        let is_met = match precondition {
            RecordPrecondition::Anything => true,
            RecordPrecondition::Absent => current_revision.is_none(),
            RecordPrecondition::At(revision) => current_revision == Some(revision),
        };
        if !is_met {
            return Err(Rejection::RecordChanged { revision: current_revision });
        }

        // No value means a deletion, which also succeeds if the record does not exist.
        let Some(value) = value else {
            if self.by_key.remove(key).is_some() {
                self.record_change(key);
                dirty.deleted(RowKey::Record(key.clone()));
            }
            return Ok(Outcome::RecordPut(None));
        };

        // An existing record can be updated even if the store is full.
        if current_revision.is_none() && self.by_key.len() >= limit {
            return Err(Rejection::RecordsFull { limit: count(limit) });
        }

        // One counter serves all records, so a record that is deleted and created again never
        // repeats a revision that a client may still expect.
        let revision = Revision(self.revision.0.saturating_add(1));
        self.revision = revision;
        self.record_change(key);
        dirty.changed(RowKey::RecordRevision);

        let row_key = RowKey::Record(key.clone());
        match current_revision {
            Some(_) => dirty.changed(row_key),
            None => dirty.created(row_key),
        }
        self.by_key.insert(key.clone(), Record { value: value.clone(), revision });
        Ok(Outcome::RecordPut(Some(revision)))
    }
}

fn survives_restore(key: &RecordKey) -> bool {
    key.as_str().starts_with(KEPT_RECORDS) || key.as_str().starts_with(CREDENTIAL_RECORDS)
}
