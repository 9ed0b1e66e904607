//! Records of the cluster: its members, credentials and plans. The leader alone writes them.

use oarlock_core::command::{Command, Expected};
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::records::Record;

use crate::error::ServiceError;
use crate::leader::LeaderService;
use crate::queries;
use crate::replicator::Replicator;

pub(super) fn unexpected(why: &str) -> ServiceError {
    ServiceError::Unknown(format!("a record of the cluster cannot be used: {why}"))
}

impl<R: Replicator> LeaderService<R> {
    /// A record of the cluster, as this node has applied the log.
    pub(super) fn record(&self, key: &str) -> Option<Record> {
        queries::record(self.replicator.as_ref(), key)
    }

    /// Writes or deletes a record of the cluster. Returns false if it was not as expected.
    pub(super) async fn put(
        &self,
        key: &str,
        text: Option<&str>,
        expected: Expected,
    ) -> Result<bool, ServiceError> {
        let key = RecordKey::new(key).map_err(|invalid| unexpected(&invalid.0))?;
        let value = text
            .map(|text| RecordValue::new(text.as_bytes()))
            .transpose()
            .map_err(|invalid| unexpected(&invalid.0))?;
        match self.replicator.propose(Command::PutRecord { key, value, expected }).await? {
            Outcome::RecordPut(_) => Ok(true),
            Outcome::Rejected(Rejection::RecordChanged { .. }) => Ok(false),
            Outcome::Rejected(Rejection::RecordsFull { limit }) => {
                Err(ServiceError::Overloaded(format!("the cluster keeps {limit} records already")))
            }
            _ => Err(unexpected("another answer came back")),
        }
    }
}
