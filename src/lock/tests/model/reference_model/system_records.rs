//! System records in the reference model: a list in write order, with one entry per key.

use oarlock_core::command::RecordPrecondition;
use oarlock_core::ids::{RecordKey, RecordValue, Revision};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::system_records::Record;

use super::{CommandResult, ReferenceModel};

impl ReferenceModel {
    pub(super) fn put_record(
        &mut self,
        key: &RecordKey,
        value: Option<&RecordValue>,
        expected: RecordPrecondition,
    ) -> CommandResult {
        let at = self.records.iter().position(|(known, _)| known == key);
        let revision = at.map(|at| self.records[at].1.revision);
        match (expected, revision) {
            (RecordPrecondition::Anything, _) | (RecordPrecondition::Absent, None) => {}
            (RecordPrecondition::At(wanted), Some(found)) if wanted == found => {}
            (RecordPrecondition::Absent | RecordPrecondition::At(_), _) => {
                return Err(Rejection::RecordChanged { revision });
            }
        }
        if value.is_some() && at.is_none() && self.records.len() == self.limits.records_max {
            return Err(Rejection::RecordsFull { limit: self.limits.records_max as u64 });
        }

        self.records.retain(|(known, _)| known != key);
        let Some(value) = value else { return Ok(Outcome::RecordPut(None)) };
        self.record_writes += 1;
        let record = Record { value: value.clone(), revision: Revision(self.record_writes) };
        self.records.push((key.clone(), record));
        Ok(Outcome::RecordPut(Some(Revision(self.record_writes))))
    }

    pub(crate) fn records(&self, prefix: &str) -> impl Iterator<Item = (&RecordKey, &Record)> {
        let mut all: Vec<_> = self.records.iter().map(|(key, record)| (key, record)).collect();
        all.sort_by_key(|(key, _)| key.as_str());
        all.retain(|(key, _)| key.as_str().starts_with(prefix));
        all.into_iter()
    }
}
