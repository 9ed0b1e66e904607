//! How far the notices have come. The lock of the instance that posts carries it as its value, so that a former holder
//! cannot write it.

use oarlock_client::{Client, ClientError};
use serde::{Deserialize, Serialize};

use crate::cli::Failure;

/// The value of the lock, in JSON.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Saved {
    /// All events up to this revision are posted. Without it, up to the write of this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// Wall clock of the last look for long waits and holds whose notices were accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    looked_ms: Option<u64>,
}

pub(super) struct Position<'a> {
    client: &'a Client,
    lock: &'a str,
    lease_id: &'a str,
    /// See [`Saved`].
    pub(super) revision: u64,
    pub(super) looked_ms: Option<u64>,
}

impl<'a> Position<'a> {
    /// Reads where the former instance ended. The first one begins now.
    pub(super) async fn open(
        client: &'a Client,
        lock: &'a str,
        lease_id: &'a str,
    ) -> Result<Self, Failure> {
        let value = match client.value(lock).await {
            Err(ClientError::Refused(problem)) if problem.kind == "no-value" => {
                client.set_value(lock, lease_id, "{}").await?
            }
            value => value?,
        };
        let saved: Saved = serde_json::from_str(&value.value).map_err(|_| {
            Failure::usage(format!(
                "{lock} carries a value of another program: choose another --lock"
            ))
        })?;
        let revision = saved.revision.unwrap_or(value.revision);
        Ok(Self { client, lock, lease_id, revision, looked_ms: saved.looked_ms })
    }

    /// Saves that everything up to this revision is posted, and when the locks were looked at if they were. Fails if the lock
    /// is lost. If no node answers, the next write makes up for this one.
    pub(super) async fn save(
        &mut self,
        revision: Option<u64>,
        looked_ms: Option<u64>,
    ) -> Result<(), Failure> {
        self.revision = revision.unwrap_or(self.revision);
        self.looked_ms = looked_ms.or(self.looked_ms);
        let saved = Saved { revision: Some(self.revision), looked_ms: self.looked_ms };
        let text = serde_json::to_string(&saved).unwrap_or_default();
        match self.client.set_value(self.lock, self.lease_id, &text).await {
            Err(error @ ClientError::Refused(_)) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
