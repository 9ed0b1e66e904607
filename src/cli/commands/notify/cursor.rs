//! How far the notices have come. The lock of the instance that posts carries it as its value, so that a former holder
//! cannot write it.

use std::cell::Cell;

use oarlock_client::{Client, ClientError};
use serde::{Deserialize, Serialize};

use crate::cli::{Failure, note};

/// The value of the lock, in JSON. Earlier releases refuse a value with other fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Saved {
    /// All events up to this revision are posted. Without it, up to the write of this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) revision: Option<u64>,
    /// Wall clock of the last look for long waits and holds whose notices were accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) looked_ms: Option<u64>,
}

/// The lock that carries the position.
pub(super) struct OwnLock<'a> {
    pub(super) client: &'a Client,
    pub(super) name: &'a str,
    /// Whether the user chose the name, which may be that of a lock with another purpose.
    is_chosen: bool,
    /// How far this instance has come without the lock.
    unsaved: Cell<Saved>,
}

impl<'a> OwnLock<'a> {
    pub(super) fn new(client: &'a Client, name: &'a str, is_chosen: bool) -> Self {
        Self { client, name, is_chosen, unsaved: Cell::default() }
    }
}

pub(super) struct Position<'a> {
    lock: &'a OwnLock<'a>,
    /// `None` while this instance posts without the lock.
    lease_id: Option<&'a str>,
    pub(super) saved: Saved,
}

/// Whether the value of a lock is a position.
pub(super) fn is_one(value: &str) -> bool {
    serde_json::from_str::<Saved>(value).is_ok()
}

impl<'a> Position<'a> {
    /// Reads where the former instance ended, and writes it under this lease: that shows the others that an instance holds
    /// the lock. The first one begins now.
    pub(super) async fn open(lock: &'a OwnLock<'a>, lease_id: &'a str) -> Result<Self, Failure> {
        let mut saved = read(lock).await?;
        let text = serde_json::to_string(&saved).unwrap_or_default();
        let written = lock.client.set_value(lock.name, lease_id, &text).await?;
        lock.unsaved.take();
        saved.revision.get_or_insert(written.revision);
        Ok(Self { lock, lease_id: Some(lease_id), saved })
    }

    /// Reads where the former instance ended. The first one begins at the last event of the lock, such as its own request.
    pub(super) async fn without_lock(lock: &'a OwnLock<'a>) -> Result<Self, Failure> {
        let mut saved = read(lock).await?;
        if saved.revision.is_none() {
            saved.revision = lock.client.inspect(lock.name, false).await?.revision;
        }
        lock.unsaved.set(saved);
        Ok(Self { lock, lease_id: None, saved })
    }

    /// Saves that everything up to this revision is posted, and when the locks were looked at if they were. Fails if the lock
    /// is lost. If no node answers, the next write makes up for this one.
    pub(super) async fn save(
        &mut self,
        revision: Option<u64>,
        looked_ms: Option<u64>,
    ) -> Result<(), Failure> {
        self.saved.revision = revision.or(self.saved.revision);
        self.saved.looked_ms = looked_ms.or(self.saved.looked_ms);
        let Some(lease_id) = self.lease_id else {
            self.lock.unsaved.set(self.saved);
            return Ok(());
        };
        let text = serde_json::to_string(&self.saved).unwrap_or_default();
        match self.lock.client.set_value(self.lock.name, lease_id, &text).await {
            Err(error @ ClientError::Refused(_)) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The later of two positions: the one in the lock, and the one that this instance reached without the lock.
async fn read(lock: &OwnLock<'_>) -> Result<Saved, Failure> {
    let own = lock.name;
    let unsaved = lock.unsaved.get();
    let value = match lock.client.value(own).await {
        Err(ClientError::Refused(problem)) if problem.kind == "no-value" => return Ok(unsaved),
        value => value?,
    };
    let saved = match serde_json::from_str::<Saved>(&value.value) {
        Ok(saved) => saved,
        Err(_) if lock.is_chosen => {
            let text = format!("{own} carries a value of another program: choose another --lock");
            return Err(Failure::usage(text));
        }
        // The default lock belongs to the instances, and another client must not be able to stop them with a value.
        Err(_) => {
            note(&format!(
                "oarlock: WARNING: another program wrote the value of {own}; notices before that may be lost"
            ));
            Saved::default()
        }
    };
    let revision = saved.revision.or(Some(value.revision)).max(unsaved.revision);
    Ok(Saved { revision, looked_ms: saved.looked_ms.max(unsaved.looked_ms) })
}
