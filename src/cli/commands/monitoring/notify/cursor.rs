//! The cursor, which records how far notifications have been posted. It is stored as the value of
//! the notifier's lock, so an instance that has lost the lock cannot overwrite it.

use std::cell::Cell;

use oarlock_client::{Client, ClientError};
use serde::{Deserialize, Serialize};

use crate::cli::cluster::LINEARIZABLE;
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
    #[serde(rename = "looked_ms", skip_serializing_if = "Option::is_none")]
    pub(super) scanned_at_ms: Option<u64>,
}

/// The lock that elects which instance of `oarlock notify` posts. Its value stores the position in
/// the event stream up to which notifications were posted.
pub(super) struct CursorLock<'a> {
    client: &'a Client,
    pub(super) name: &'a str,
    /// True if the name comes from `--lock`. The lock may then belong to another application.
    is_custom: bool,
    /// The progress that this instance has made while posting without the lock.
    unsaved: Cell<CursorRecord>,
    /// The latest progress of this instance, with or without the lock.
    latest: Cell<CursorRecord>,
}

impl<'a> CursorLock<'a> {
    pub(super) fn new(client: &'a Client, name: &'a str, is_custom: bool) -> Self {
        Self { client, name, is_custom, unsaved: Cell::default(), latest: Cell::default() }
    }
}

/// The position in the event stream up to which `oarlock notify` has posted notifications. It is
/// saved as the value of the notifier's lock, so that the next instance resumes from there.
pub(super) struct Cursor<'a> {
    lock: &'a CursorLock<'a>,
    /// `None` while this instance posts without the lock.
    lease_id: Option<&'a str>,
    pub(super) record: CursorRecord,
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
        let mut record = read_progress(lock).await?;
        let json = serde_json::to_string(&record).unwrap_or_default();
        let written = lock.client.set_value(lock.name, lease_id, &json).await?;

        // The stored cursor now includes the progress that was made without the lock.
        lock.unsaved.set(CursorRecord::default());
        record.revision.get_or_insert(written.revision);
        lock.latest.set(record);
        Ok(Self { lock, lease_id: Some(lease_id), record })
    }

    /// Reads the previous instance's cursor without holding the lock. Without a stored cursor, it
    /// starts at the lock's latest event, such as this instance's own request.
    pub(super) async fn without_lock(lock: &'a CursorLock<'a>) -> Result<Self, CliError> {
        let mut record = read_progress(lock).await?;
        if record.revision.is_none() {
            record.revision = lock.client.inspect(lock.name, LINEARIZABLE).await?.revision;
        }

        // Keep the start, so that a retry does not begin later and skip the events in between.
        lock.unsaved.set(record);
        lock.latest.set(record);
        Ok(Self { lock, lease_id: None, record })
    }

    /// Stores the last posted revision and the time of the last scan, where given.
    pub(super) async fn save(
        &mut self,
        revision: Option<u64>,
        scanned_at_ms: Option<u64>,
    ) -> Result<(), CliError> {
        self.record.revision = revision.or(self.record.revision);
        self.record.scanned_at_ms = scanned_at_ms.or(self.record.scanned_at_ms);
        self.lock.latest.set(self.record);

        // The cursor is stored as the value of the notifier's lock, which only the holder can
        // write. Without the lock, the progress stays in memory.
        let Some(lease_id) = self.lease_id else {
            self.lock.unsaved.set(self.record);
            return Ok(());
        };

        // A rejection can mean that the lock is lost, so posting must stop. An unreachable cluster
        // is not an error, because the next write supersedes this one.
        let json = serde_json::to_string(&self.record).unwrap_or_default();
        match self.lock.client.set_value(self.lock.name, lease_id, &json).await {
            Err(error @ ClientError::Refused(_)) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Returns the later of the stored cursor and the progress that this instance made without the
/// lock. The cursor records how far notifications have been posted, and is stored as the lock's
/// value.
async fn read_progress(lock: &CursorLock<'_>) -> Result<CursorRecord, CliError> {
    let name = lock.name;
    let unsaved = lock.unsaved.get();
    let value = match lock.client.value(name).await {
        Ok(value) => value,
        // No instance has saved a cursor yet, or it was deleted, perhaps with the whole cluster.
        Err(ClientError::Refused(problem)) if problem.kind == "no-value" => {
            return Ok(lock.latest.get());
        }
        Err(error) => return Err(error.into()),
    };

    let stored = match serde_json::from_str::<CursorRecord>(&value.value) {
        Ok(stored) => stored,
        // A lock that the user chose with `--lock` may belong to another application, whose data
        // the cursor must not overwrite.
        Err(_) if lock.is_custom => {
            let text = format!("{name} stores a value of another program; choose another --lock");
            return Err(CliError::usage(text));
        }
        // The default lock is reserved for notifiers, and another client must not be able to stop
        // them by writing a value.
        Err(_) => {
            note(&format!(
                "oarlock: WARNING: another program overwrote the value of {name}; earlier \
                 notifications may have been missed"
            ));
            CursorRecord::default()
        }
    };

    // The first instance starts at the present, and writes a cursor without a revision. That stands
    // for the revision at which the value was written.
    let stored_revision = stored.revision.unwrap_or(value.revision);
    Ok(CursorRecord {
        revision: Some(stored_revision).max(unsaved.revision),
        scanned_at_ms: stored.scanned_at_ms.max(unsaved.scanned_at_ms),
    })
}
