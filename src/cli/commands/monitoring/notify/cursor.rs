//! The cursor, which records how far notifications have been posted. It is stored as the value of
//! the notifier's lock, so an instance that has lost the lock cannot overwrite it.

use std::cell::Cell;

use oarlock_client::{Client, ClientError};
use serde::{Deserialize, Serialize};

use crate::cli::{CliError, note};

/// The cursor as it is stored in the lock's value, in JSON. Earlier releases reject additional
/// fields, so the fields must not change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CursorRecord {
    /// All events up to this revision have been posted. If absent, it is the revision at which this
    /// value was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) revision: Option<u64>,
    /// Wall-clock time of the last threshold scan whose notifications were accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) looked_ms: Option<u64>,
}

/// The lock that elects which instance of `oarlock notify` posts. Its value stores the position in
/// the event stream up to which notifications were posted.
pub(super) struct CursorLock<'a> {
    pub(super) client: &'a Client,
    pub(super) name: &'a str,
    /// True if the name comes from `--lock`. The lock may then belong to another application.
    is_chosen: bool,
    /// The progress that this instance has made while posting without the lock.
    unsaved: Cell<CursorRecord>,
}

impl<'a> CursorLock<'a> {
    pub(super) fn new(client: &'a Client, name: &'a str, is_chosen: bool) -> Self {
        Self { client, name, is_chosen, unsaved: Cell::default() }
    }
}

/// The position in the event stream up to which `oarlock notify` has posted notifications. It is
/// saved as the value of the notifier's lock, so that the next instance resumes from there.
pub(super) struct Cursor<'a> {
    lock: &'a CursorLock<'a>,
    /// `None` while this instance posts without the lock.
    lease_id: Option<&'a str>,
    pub(super) saved: CursorRecord,
}

/// Returns true if a lock's value parses as a cursor.
pub(super) fn is_cursor(value: &str) -> bool {
    serde_json::from_str::<CursorRecord>(value).is_ok()
}

impl<'a> Cursor<'a> {
    /// Reads the previous instance's cursor and rewrites it under this lease, which shows other
    /// instances that a notifier holds the lock. Without a stored cursor, it starts at the current
    /// revision.
    pub(super) async fn open(
        lock: &'a CursorLock<'a>,
        lease_id: &'a str,
    ) -> Result<Self, CliError> {
        let mut saved = read(lock).await?;
        let text = serde_json::to_string(&saved).unwrap_or_default();
        let written = lock.client.set_value(lock.name, lease_id, &text).await?;
        lock.unsaved.take();
        saved.revision.get_or_insert(written.revision);
        Ok(Self { lock, lease_id: Some(lease_id), saved })
    }

    /// Reads the previous instance's cursor without holding the lock. Without a stored cursor, it
    /// starts at the lock's latest event, such as this instance's own request.
    pub(super) async fn without_lock(lock: &'a CursorLock<'a>) -> Result<Self, CliError> {
        let mut saved = read(lock).await?;
        if saved.revision.is_none() {
            saved.revision = lock.client.inspect(lock.name, false).await?.revision;
        }
        lock.unsaved.set(saved);
        Ok(Self { lock, lease_id: None, saved })
    }

    /// Stores the last posted revision and the time of the last scan, where given. Fails if the
    /// lock is lost. An unreachable cluster is not an error, because the next write supersedes this
    /// one.
    pub(super) async fn save(
        &mut self,
        revision: Option<u64>,
        looked_ms: Option<u64>,
    ) -> Result<(), CliError> {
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

/// Returns the later of the stored cursor and the progress that this instance made without the
/// lock.
async fn read(lock: &CursorLock<'_>) -> Result<CursorRecord, CliError> {
    let own = lock.name;
    let unsaved = lock.unsaved.get();
    let value = match lock.client.value(own).await {
        Err(ClientError::Refused(problem)) if problem.kind == "no-value" => return Ok(unsaved),
        value => value?,
    };
    let saved = match serde_json::from_str::<CursorRecord>(&value.value) {
        Ok(saved) => saved,
        Err(_) if lock.is_chosen => {
            let text = format!("{own} stores a value of another program; choose another --lock");
            return Err(CliError::usage(text));
        }
        // The default lock is reserved for notifiers, and another client must not be able to stop
        // them by writing a value.
        Err(_) => {
            note(&format!(
                "oarlock: WARNING: another program overwrote the value of {own}; earlier \
                 notifications may have been missed"
            ));
            CursorRecord::default()
        }
    };
    let revision = saved.revision.or(Some(value.revision)).max(unsaved.revision);
    Ok(CursorRecord { revision, looked_ms: saved.looked_ms.max(unsaved.looked_ms) })
}
