//! Writes the system records for members, credentials and scheduled freezes. Only the leader writes
//! them.

use oarlock_core::command::{Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue, Revision};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::system_records::Record;

use crate::leader::LeaderService;
use crate::read::queries;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;

pub(super) fn unexpected(why: &str) -> ServiceError {
    ServiceError::Unknown(format!("invalid system record: {why}"))
}

impl<R: Replicator> LeaderService<R> {
    /// Reads a system record from the local state.
    pub(super) fn record(&self, key: &str) -> Option<Record> {
        queries::record(self.replicator.as_ref(), key)
    }

    /// Writes or (with `None`) deletes a system record. Returns false if the precondition fails. If
    /// the record table is full, an expired record is evicted first.
    pub(super) async fn put(
        &self,
        key: &str,
        text: Option<&str>,
        expected: RecordPrecondition,
    ) -> Result<bool, ServiceError> {
        // Terminates: before each further iteration, this or another writer has deleted a record.
        loop {
            match self.propose_record(key, text, expected).await? {
                Outcome::Rejected(Rejection::RecordsFull { .. })
                    if self.evict_expired_record().await? => {}
                outcome => return was_put(&outcome),
            }
        }
    }

    /// Deletes a record if it still has this revision, and returns whether it did.
    pub(super) async fn delete(&self, key: &str, revision: Revision) -> Result<bool, ServiceError> {
        was_put(&self.propose_record(key, None, RecordPrecondition::At(revision)).await?)
    }

    async fn propose_record(
        &self,
        key: &str,
        text: Option<&str>,
        expected: RecordPrecondition,
    ) -> Result<Outcome, ServiceError> {
        let key = RecordKey::new(key).map_err(|invalid| unexpected(&invalid.0))?;
        let value = text
            .map(|text| RecordValue::new(text.as_bytes()))
            .transpose()
            .map_err(|invalid| unexpected(&invalid.0))?;
        Ok(self
            .replicator
            .propose(Operation::PutRecord { key, value, precondition: expected }.into())
            .await?)
    }
}

fn was_put(outcome: &Outcome) -> Result<bool, ServiceError> {
    match outcome {
        Outcome::RecordPut(_) => Ok(true),
        Outcome::Rejected(Rejection::RecordChanged { .. }) => Ok(false),
        Outcome::Rejected(Rejection::RecordsFull { limit }) => {
            Err(ServiceError::Overloaded(format!(
                "the cluster already has {limit} unexpired system records; revoke access tokens \
                 that are not in use"
            )))
        }
        _ => Err(unexpected("unexpected outcome for a system record")),
    }
}
