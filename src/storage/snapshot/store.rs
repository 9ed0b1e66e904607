//! The directory of snapshots. It keeps the two newest good ones and knows the current one.
//!
//! ```text
//!  snapshots/snapshot-<term>-<index>.osnap    complete, verified, durable
//!            snapshot-….osnap.bad             found damaged; kept for investigation
//!            *.tmp                            being written or received; removed at start
//! ```

use std::cmp::Reverse;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use oarlock_core::machine::Machine;
use tokio::sync::watch;

use crate::disk::Files;
use crate::disk::directory::on_disk;
use crate::snapshot::file::{Header, SnapshotFile, SnapshotReceiver, SnapshotWriter};
use crate::types::{LogId, SnapshotMeta};
use crate::util::mutex::lock;

/// Good snapshots kept: the newest, and the one before in case the newest is damaged.
const SNAPSHOTS_KEPT: usize = 2;
/// Damaged snapshots kept.
const CORRUPT_SNAPSHOTS_KEPT: usize = 2;

pub struct Snapshots {
    files: Arc<dyn Files>,
    cluster_id: u128,
    current: watch::Sender<Option<SnapshotFile>>,
    /// Held while files are put in place or removed.
    changing: Mutex<()>,
    temporaries: AtomicU64,
}

impl Snapshots {
    /// Opens a real directory, creating it if need be; see [`Snapshots::open_in`].
    pub fn open(dir: &Path, cluster_id: u128, last_purged: Option<LogId>) -> io::Result<Self> {
        Self::open_in(on_disk(dir, None)?, cluster_id, last_purged)
    }

    /// Verifies the snapshots in a directory. The newest good one becomes the current one, if the
    /// log continues from it.
    ///
    /// `last_purged` is the newest entry that the log no longer has: an older snapshot leaves a
    /// gap. Damaged files are renamed, with an error in the log. The start fails if a file cannot
    /// be read or was written by a newer build.
    pub fn open_in(
        files: Arc<dyn Files>,
        cluster_id: u128,
        last_purged: Option<LogId>,
    ) -> io::Result<Self> {
        let snapshots = Self {
            files,
            cluster_id,
            current: watch::Sender::new(None),
            changing: Mutex::new(()),
            temporaries: AtomicU64::new(0),
        };
        for name in names(&*snapshots.files, ".tmp")? {
            snapshots.files.remove(&name)?;
        }
        snapshots.select_current(last_purged)?;
        for name in names(&*snapshots.files, ".bad")?.iter().skip(CORRUPT_SNAPSHOTS_KEPT) {
            tracing::warn!(name, "removing an old damaged snapshot");
            snapshots.files.remove(name)?;
        }
        snapshots.files.sync_dir()?;
        Ok(snapshots)
    }

    /// Makes the newest good file the current one, if the log continues from it.
    fn select_current(&self, last_purged: Option<LogId>) -> io::Result<()> {
        self.current.send_replace(None);
        for name in names(&*self.files, ".osnap")? {
            let file = match SnapshotFile::open(&*self.files, &name, self.cluster_id) {
                Ok(file) => file,
                Err(error) if !is_corruption(&error) => {
                    return Err(io::Error::new(error.kind(), format!("{name}: {error}")));
                }
                Err(error) => {
                    self.rename_corrupt(&name, &error)?;
                    continue;
                }
            };
            if file.meta().last_log_id < last_purged {
                tracing::error!(name, ?last_purged, "the log does not go on from this snapshot");
            } else {
                self.current.send_replace(Some(file));
            }
            break;
        }
        Ok(())
    }

    fn rename_corrupt(&self, name: &str, why: &io::Error) -> io::Result<()> {
        tracing::error!(error = %why, name, "a snapshot is damaged and set aside; trying the one before");
        self.files.rename(name, &format!("{name}.bad"))
    }

    /// Sets a damaged file aside, and makes the one before it the current one, if the log continues
    /// from it.
    pub(crate) fn quarantine(
        &self,
        file: &SnapshotFile,
        why: &io::Error,
        last_purged: Option<LogId>,
    ) -> io::Result<()> {
        let _change_guard = lock(&self.changing);
        self.rename_corrupt(&name_of(file), why)?;
        self.files.sync_dir()?;
        self.select_current(last_purged)
    }

    /// Returns the newest snapshot from which the log continues.
    pub fn current(&self) -> Option<SnapshotFile> {
        self.current.borrow().clone()
    }

    /// Watches the newest snapshot.
    pub fn watch(&self) -> watch::Receiver<Option<SnapshotFile>> {
        self.current.subscribe()
    }

    /// Returns the log index of the snapshot before the newest, if there are two.
    pub fn index_before(&self) -> io::Result<Option<u64>> {
        Ok(names(&*self.files, ".osnap")?.get(1).map(|name| position(name).1))
    }

    /// Begins to receive a snapshot.
    pub fn receive(&self) -> io::Result<SnapshotReceiver> {
        SnapshotReceiver::create(&self.files, self.temporary("receiving"), self.cluster_id)
    }

    /// Begins to write a snapshot.
    pub fn begin(&self, meta: SnapshotMeta, row_count: u64) -> io::Result<SnapshotWriter> {
        let header = Header::new(self.cluster_id, meta, row_count);
        SnapshotWriter::create(&self.files, self.temporary("building"), header)
    }

    /// Gives a finished file its final name, durably, and makes it the current snapshot unless there
    /// is a newer one. Removes all but the newest `SNAPSHOTS_KEPT`.
    pub fn put(&self, file: &SnapshotFile) -> io::Result<()> {
        let _change_guard = lock(&self.changing);
        if file.persist(&name_of(file))? {
            self.files.sync_dir()?;
        }
        let is_older =
            |current: &SnapshotFile| file.meta().last_log_id < current.meta().last_log_id;
        self.current.send_if_modified(|current| {
            let is_latest = !current.as_ref().is_some_and(is_older);
            if is_latest {
                *current = Some(file.clone());
            }
            is_latest
        });
        for name in names(&*self.files, ".osnap")?.into_iter().skip(SNAPSHOTS_KEPT) {
            self.files.remove(&name)?;
        }
        self.files.sync_dir()
    }

    /// Writes a small file durably, and removes it. Returns when the disk has answered.
    pub(crate) fn probe_disk(&self) -> io::Result<()> {
        let name = self.temporary("trying");
        let file = self.files.create(&name)?;
        let written = file.write_at(&[0], 0).and_then(|()| file.sync());
        self.files.remove(&name)?;
        written
    }

    fn temporary(&self, what: &str) -> String {
        let number = self.temporaries.fetch_add(1, Ordering::Relaxed);
        format!("{what}-{number}.tmp")
    }
}

/// Returns the names with that ending, the newest position first.
fn names(files: &dyn Files, suffix: &str) -> io::Result<Vec<String>> {
    let mut names = files.list()?;
    names.retain(|name| name.ends_with(suffix));
    names.sort_by_key(|name| Reverse(position(name)));
    Ok(names)
}

/// Returns the newest good snapshot and its machine, from a directory that must not change.
pub(crate) fn newest_good(
    files: &dyn Files,
    cluster_id: u128,
) -> io::Result<Option<(SnapshotFile, Machine)>> {
    for name in names(files, ".osnap")? {
        let read = SnapshotFile::open(files, &name, cluster_id)
            .and_then(|file| file.machine().map(|machine| (file, machine)));
        match read {
            Ok(found) => return Ok(Some(found)),
            Err(error) if is_corruption(&error) => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
        }
    }
    Ok(None)
}

/// Returns term and index of the newest snapshot, good or damaged, or zeros if there is none.
pub(crate) fn newest_position(files: &dyn Files) -> io::Result<(u64, u64)> {
    let names = [names(files, ".osnap")?, names(files, ".osnap.bad")?].concat();
    Ok(names.iter().map(|name| position(name)).max().unwrap_or_default())
}

/// Whether the file was read and has wrong contents. Other errors (an unreadable disk, too many
/// open files, a newer format) are no sign of damage.
fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

fn name_of(file: &SnapshotFile) -> String {
    let (term, index) = file.meta().last_log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
    format!("snapshot-{term}-{index}.osnap")
}

/// Term and index in the name of a snapshot; zeros for any other name.
fn position(name: &str) -> (u64, u64) {
    let parse = || {
        let (term, rest) = name.strip_prefix("snapshot-")?.split_once('-')?;
        let (index, _) = rest.split_once('.')?;
        Some((term.parse().ok()?, index.parse().ok()?))
    };
    parse().unwrap_or_default()
}
