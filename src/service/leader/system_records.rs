//! Writes the system records for members, credentials and scheduled freezes. Only the leader writes
//! them.

use oarlock_core::command::{Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue, Revision};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::system_records::Record;

use crate::leader::LeaderService;
use crate::read::queries;
use crate::rpc::error::ServiceError;

pub(super) fn unexpected(reason: &str) -> ServiceError {
    ServiceError::Unknown(format!("invalid system record: {reason}"))
}

impl LeaderService {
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
        precondition: RecordPrecondition,
    ) -> Result<bool, ServiceError> {
        // Terminates: before each further iteration, this or another writer has deleted a record.
        loop {
            let outcome = self.propose_record(key, text, precondition).await?;
            let is_full = matches!(outcome, Outcome::Rejected(Rejection::RecordsFull { .. }));
            let has_freed_space = is_full && self.evict_expired_record().await?;
            if !has_freed_space {
                return was_put(&outcome);
            }
        }
    }

    /// Deletes a record if it still has this revision, and returns whether it did.
    pub(super) async fn delete(&self, key: &str, revision: Revision) -> Result<bool, ServiceError> {
        let outcome = self.propose_record(key, None, RecordPrecondition::At(revision)).await?;
        was_put(&outcome)
    }

    async fn propose_record(
        &self,
        key: &str,
        text: Option<&str>,
        precondition: RecordPrecondition,
    ) -> Result<Outcome, ServiceError> {
        let key = RecordKey::new(key).map_err(|error| unexpected(&error.0))?;
        let value = match text {
            Some(text) => {
                Some(RecordValue::new(text.as_bytes()).map_err(|error| unexpected(&error.0))?)
            }
            None => None,
        };

        let operation = Operation::PutRecord { key, value, precondition };
        Ok(self.replicator.propose(operation.into()).await?)
    }
}

/// Whether a record was written or deleted. False means that the precondition has failed.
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
