//! Manages the directory of snapshot files.
//!
//! ```text
//!  snapshots/snapshot-<term>-<index>.osnap    complete, verified and durable
//!            snapshot-….osnap.bad             corrupt; quarantined for investigation
//!            *.tmp                            being written or received; removed at startup
//! ```

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use oarlock_core::machine::Machine;

use crate::disk::directory::on_disk;
use crate::disk::{Files, if_exists};
use crate::snapshot::file::{Header, SnapshotFile, SnapshotReceiver, SnapshotWriter};
use crate::types::{LogId, SnapshotMeta, index_of, term_and_index};
use crate::util::mutex::lock;

/// Number of snapshots to retain: the latest, and its predecessor as a fallback if the latest is
/// corrupt.
const SNAPSHOTS_KEPT: usize = 2;
/// Number of quarantined snapshots to retain.
const CORRUPT_SNAPSHOTS_KEPT: usize = 2;

/// The snapshot directory of a node. It retains the two latest snapshots and tracks the current
/// one, which Raft sends to lagging followers.
pub struct Snapshots {
    files: Arc<dyn Files>,
    cluster_id: u128,
    current: Mutex<Option<SnapshotFile>>,
    /// Whether the log started at its first entry when the node started. It stays complete for as
    /// long as there is no snapshot.
    was_log_complete: bool,
    /// Serializes renames and removals.
    change_mutex: Mutex<()>,
    /// Counter for unique names of temporary files.
    temporary_counter: AtomicU64,
}

impl Snapshots {
    /// Opens a real directory, creating it if necessary; see [`Snapshots::open_in`].
    pub fn open(dir: &Path, cluster_id: u128, last_purged: Option<LogId>) -> io::Result<Self> {
        Self::open_in(on_disk(dir, None)?, cluster_id, last_purged)
    }

    /// Opens a snapshot directory, removes temporary files and selects the current snapshot.
    ///
    /// The latest intact snapshot becomes current, unless it is older than `last_purged`, the last
    /// entry purged from the log. In that case the entries between the two are missing, and there
    /// is no current snapshot. Corrupt files are quarantined and logged. Fails if a file cannot be
    /// read or was written by a newer release.
    pub fn open_in(
        files: Arc<dyn Files>,
        cluster_id: u128,
        last_purged: Option<LogId>,
    ) -> io::Result<Self> {
        let snapshots = Self {
            files,
            cluster_id,
            current: Mutex::new(None),
            was_log_complete: last_purged.is_none(),
            change_mutex: Mutex::new(()),
            temporary_counter: AtomicU64::new(0),
        };

        for name in names(&*snapshots.files, ".tmp")? {
            snapshots.files.remove(&name)?;
        }
        // The selection can quarantine further files, so old ones are removed after it.
        snapshots.select_current(last_purged)?;
        snapshots.remove_old_corrupt()?;
        snapshots.files.sync_dir()?;
        Ok(snapshots)
    }

    /// Makes the latest intact snapshot current, if the log continues from it.
    fn select_current(&self, last_purged: Option<LogId>) -> io::Result<()> {
        *lock(&self.current) = None;
        for name in names(&*self.files, ".osnap")? {
            let file = match SnapshotFile::open(&*self.files, &name, self.cluster_id) {
                Ok(file) => file,
                Err(error) if is_corruption(&error) => {
                    self.rename_corrupt(&name, &error)?;
                    continue;
                }
                // An I/O error or a newer format says nothing against the file, so it is not
                // skipped.
                Err(error) => return Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
            };

            // The first intact file decides. If it is too old, so are all remaining ones.
            if file.meta().last_log_id < last_purged {
                tracing::error!(
                    name,
                    last_purged = index_of(last_purged),
                    "the snapshot is older than the start of the log"
                );
            } else {
                *lock(&self.current) = Some(file);
            }
            break;
        }
        Ok(())
    }

    fn rename_corrupt(&self, name: &str, error: &io::Error) -> io::Result<()> {
        tracing::error!(
            %error,
            name,
            "quarantined a corrupt snapshot; trying the previous one"
        );
        self.files.rename(name, &format!("{name}.bad"))
    }

    fn remove_old_corrupt(&self) -> io::Result<()> {
        for name in names(&*self.files, ".bad")?.iter().skip(CORRUPT_SNAPSHOTS_KEPT) {
            tracing::warn!(name, "removing an old corrupt snapshot");
            self.files.remove(name)?;
        }
        Ok(())
    }

    /// Quarantines a corrupt snapshot and falls back to the previous one, if the log continues from
    /// it.
    pub(crate) fn quarantine(
        &self,
        file: &SnapshotFile,
        error: &io::Error,
        last_purged: Option<LogId>,
    ) -> io::Result<()> {
        let _change_guard = lock(&self.change_mutex);
        self.rename_corrupt(&name_of(file), error)?;
        self.files.sync_dir()?;
        self.select_current(last_purged)
    }

    /// Returns the latest snapshot from which the log continues.
    pub fn current(&self) -> Option<SnapshotFile> {
        lock(&self.current).clone()
    }

    /// Returns whether a restart would recover the state without the state store. Blocks while it
    /// verifies the current snapshot.
    pub(crate) fn can_rebuild_state(&self) -> bool {
        match self.current() {
            Some(file) => file.check().is_ok(),
            None => self.was_log_complete,
        }
    }

    /// Returns the log index of the second-latest snapshot, if there is one.
    pub fn index_before(&self) -> io::Result<Option<u64>> {
        Ok(names(&*self.files, ".osnap")?.get(1).map(|name| position(name).1))
    }

    /// Creates a temporary file for a snapshot from a peer.
    pub fn receive(&self) -> io::Result<SnapshotReceiver> {
        SnapshotReceiver::create(&self.files, self.temporary_name("receiving"), self.cluster_id)
    }

    /// Creates a temporary file for a local snapshot with `row_count` rows.
    pub fn begin(&self, meta: SnapshotMeta, row_count: u64) -> io::Result<SnapshotWriter> {
        let header = Header::new(self.cluster_id, meta, row_count);
        SnapshotWriter::create(&self.files, self.temporary_name("building"), header)
    }

    /// Durably renames a finished snapshot to its final name, and makes it current unless a newer
    /// one exists. Deletes all but the latest `SNAPSHOTS_KEPT` snapshots.
    pub fn put(&self, file: &SnapshotFile) -> io::Result<()> {
        let _change_guard = lock(&self.change_mutex);

        // A damaged snapshot must not become the fallback, up to which the log is purged. It has
        // stayed current until now, because openraft shuts down if it finds no snapshot to send.
        if let Some(damaged) = self.current().filter(SnapshotFile::is_damaged) {
            let name = name_of(&damaged);
            if_exists(self.files.rename(&name, &format!("{name}.bad")))?;
            self.remove_old_corrupt()?;
        }

        // The new name must be durable before any older snapshot is deleted. `persist` returns
        // false if the file already had its final name.
        if file.persist(&name_of(file))? {
            self.files.sync_dir()?;
        }

        // A snapshot from the leader may have been installed while this one was being written.
        let position = file.meta().last_log_id;
        if self.current().is_none_or(|current| current.meta().last_log_id <= position) {
            *lock(&self.current) = Some(file.clone());
        }

        for name in names(&*self.files, ".osnap")?.into_iter().skip(SNAPSHOTS_KEPT) {
            self.files.remove(&name)?;
        }
        self.files.sync_dir()
    }

    /// Writes, fsyncs and removes a one-byte file. The sled watchdog uses this to check that the
    /// disk itself is responsive.
    pub(crate) fn probe_disk(&self) -> io::Result<()> {
        let name = self.temporary_name("trying");
        let file = self.files.create(&name)?;
        let written = file.write_at(&[0], 0).and_then(|()| file.sync());
        self.files.remove(&name)?;
        written
    }

    fn temporary_name(&self, prefix: &str) -> String {
        let number = self.temporary_counter.fetch_add(1, Ordering::Relaxed);
        format!("{prefix}-{number}.tmp")
    }
}

/// Returns the file names with this suffix, latest log position first.
fn names(files: &dyn Files, suffix: &str) -> io::Result<Vec<String>> {
    let mut names = files.list()?;
    names.retain(|name| name.ends_with(suffix));
    names.sort_by_key(|name| Reverse(position(name)));
    Ok(names)
}

/// Returns the latest intact snapshot and its state. Skips corrupt files without quarantining them,
/// so the directory is not modified.
pub(crate) fn latest_intact(
    files: &dyn Files,
    cluster_id: u128,
) -> io::Result<Option<(SnapshotFile, Machine)>> {
    for name in names(files, ".osnap")? {
        match load(files, &name, cluster_id) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(error) if is_corruption(&error) => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
        }
    }
    Ok(None)
}

/// Opens a snapshot and decodes its state.
fn load(files: &dyn Files, name: &str, cluster_id: u128) -> io::Result<(SnapshotFile, Machine)> {
    let file = SnapshotFile::open(files, name, cluster_id)?;
    let machine = file.machine()?;
    Ok((file, machine))
}

/// Returns the term and index of the latest snapshot, even a corrupt one, or zeros if there is
/// none.
pub(crate) fn latest_position(files: &dyn Files) -> io::Result<(u64, u64)> {
    let names = [names(files, ".osnap")?, names(files, ".osnap.bad")?].concat();
    Ok(names.iter().map(|name| position(name)).max().unwrap_or_default())
}

/// Returns whether the error indicates invalid file contents. An I/O error, too many open files or
/// a newer format is not corruption.
fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

fn name_of(file: &SnapshotFile) -> String {
    let (term, index) = term_and_index(file.meta().last_log_id);
    format!("snapshot-{term}-{index}.osnap")
}

/// Parses the term and index from a snapshot's file name. Returns zeros for other names.
fn position(name: &str) -> (u64, u64) {
    let parse = || {
        let (term, rest) = name.strip_prefix("snapshot-")?.split_once('-')?;
        let (index, _) = rest.split_once('.')?;
        Some((term.parse().ok()?, index.parse().ok()?))
    };
    parse().unwrap_or_default()
}
