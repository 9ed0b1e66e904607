//! Records of the cluster: its members, credentials and plans. The leader alone writes them.

use oarlock_core::command::{Command, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue, Revision};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::system_records::Record;

use crate::leader::LeaderService;
use crate::read::queries;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;

pub(super) fn unexpected(why: &str) -> ServiceError {
    ServiceError::Unknown(format!("a record of the cluster cannot be used: {why}"))
}

impl<R: Replicator> LeaderService<R> {
    /// A record of the cluster, as this node has applied the log.
    pub(super) fn record(&self, key: &str) -> Option<Record> {
        queries::record(self.replicator.as_ref(), key)
    }

    /// Writes or deletes a record of the cluster. Returns false if it was not as expected. Ended records make room for a new one.
    pub(super) async fn put(
        &self,
        key: &str,
        text: Option<&str>,
        expected: RecordPrecondition,
    ) -> Result<bool, ServiceError> {
        // Each further round removes a record, or another writer has.
        loop {
            match self.propose_record(key, text, expected).await? {
                Outcome::Rejected(Rejection::RecordsFull { .. })
                    if self.evict_expired_record().await? => {}
                outcome => return was_put(&outcome),
            }
        }
    }

    /// Deletes a record if it has this revision. Returns false if it has not.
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
        Ok(self.replicator.propose(Command::PutRecord { key, value, expected }).await?)
    }
}

fn was_put(outcome: &Outcome) -> Result<bool, ServiceError> {
    match outcome {
        Outcome::RecordPut(_) => Ok(true),
        Outcome::Rejected(Rejection::RecordChanged { .. }) => Ok(false),
        Outcome::Rejected(Rejection::RecordsFull { limit }) => {
            Err(ServiceError::Overloaded(format!(
                "the cluster keeps {limit} records already, and none has expired; revoke access tokens that are not in use"
            )))
        }
        _ => Err(unexpected("another answer came back")),
    }
}
