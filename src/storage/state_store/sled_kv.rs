//! The sled implementation of the key-value interface.
//!
//! It works around three properties of sled:
//!
//! - Its `flush` does not fsync on Linux, so `sync` fsyncs the files directly.
//! - It can panic on corrupt files, so every call catches panics.
//! - It evicts pages only after about 16,000 accesses (256 shards with 64 each, in `lru.rs`), whatever
//!   their size. A scan, or a series of large writes, would leave the whole store in memory. The
//!   database is therefore reopened whenever as many bytes as its cache may hold have passed through.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::codec::invalid;
use crate::disk::{Disk, Files, if_exists, quota_as_full, sync_directory};
use crate::state_store::kv::{KvBackend, KvPairs, KvStore, KvWrite, scan};

/// Delay between attempts to open a database that is still closing.
const LOCKED_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Maximum number of attempts to open a database that is still closing. The total of ten seconds is
/// far longer than sled's background jobs take.
const LOCKED_RETRIES_MAX: u32 = 500;

/// Runs a call into sled and converts a panic into an error. `StorageFull` is passed through,
/// because a retry may succeed. All other errors become `InvalidData`, which marks the store as
/// unusable.
fn guard<T>(call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let error = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => quota_as_full(error),
        Err(panic) => return Err(invalid(format!("sled panicked: {}", panic_message(&*panic)))),
    };
    match error.kind() {
        io::ErrorKind::StorageFull => Err(error),
        _ => Err(invalid(error.to_string())),
    }
}

/// Returns the message of a panic, which is a `String` if it was formatted and a `&str` otherwise.
fn panic_message(payload: &(dyn Any + Send)) -> &str {
    match payload.downcast_ref::<String>() {
        Some(message) => message,
        None => payload.downcast_ref::<&str>().copied().unwrap_or("no message"),
    }
}

/// The production backend of the state store: a directory in which the node creates and opens the
/// sled databases that persist its state machine.
pub(crate) struct SledBackend {
    files: Disk,
    cache_bytes: u64,
}

impl SledBackend {
    /// Opens the directory, creating it if necessary.
    pub(crate) fn open(dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        Ok(Self { files: Disk::open(dir)?, cache_bytes })
    }
}

impl KvBackend for SledBackend {
    fn files(&self) -> &dyn Files {
        &self.files
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>> {
        let path = self.files.dir.join(name);
        // Keep sled's background flush enabled: it also collects sled's garbage and performs its
        // only real fsync.
        let config = sled::Config::new()
            .path(&path)
            .cache_capacity(self.cache_bytes)
            .flush_every_ms(Some(500));
        let db = RefCell::new(Some(guard(|| Ok(open_unlocked(&config)?))?));
        let cache_bytes = self.cache_bytes;
        Ok(Box::new(SledKv { path, config, db, cache_bytes, accessed_bytes: Cell::new(0) }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if_exists(std::fs::remove_dir_all(self.files.dir.join(name))).map(drop)
    }

    fn bytes(&self, name: &str) -> io::Result<u64> {
        let mut bytes = 0;
        for path in paths_in(&self.files.dir.join(name))? {
            bytes += if_exists(std::fs::metadata(path))?.map_or(0, |metadata| metadata.len());
        }
        Ok(bytes)
    }
}

/// The sled database in which a node stores the rows of its state machine, behind the state store's
/// key-value interface. It fsyncs sled's files itself and converts sled's panics to errors.
struct SledKv {
    path: PathBuf,
    config: sled::Config,
    /// `None` if reopening the database has failed. The next call tries again.
    db: RefCell<Option<sled::Db>>,
    cache_bytes: u64,
    /// Size of the values that were written or scanned since the database was opened.
    accessed_bytes: Cell<u64>,
}

impl SledKv {
    /// Runs a call into the database, after reopening it if its cache may be over the limit.
    fn guarded<T>(&self, call: impl FnOnce(&sled::Db) -> io::Result<T>) -> io::Result<T> {
        guard(|| {
            let mut db = self.db.borrow_mut();
            if let Some(open_db) = &*db
                && self.accessed_bytes.get() >= self.cache_bytes
            {
                // Closing the database flushes it too, but reports no error.
                open_db.flush()?;
                *db = None;
                self.accessed_bytes.set(0);
            }
            match &*db {
                Some(open_db) => call(open_db),
                None => call(db.insert(open_unlocked(&self.config)?)),
            }
        })
    }

    fn count_access(&self, value: &[u8]) {
        self.accessed_bytes.update(|bytes| bytes + value.len() as u64);
    }
}

impl KvStore for SledKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => {
                    self.count_access(&value);
                    batch.insert(key, value);
                }
                None => batch.remove(key),
            }
        }
        self.guarded(|db| Ok(db.apply_batch(batch)?))
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.guarded(|db| Ok(db.get(key)?.map(|value| value.to_vec())))
    }

    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs> {
        self.guarded(|db| {
            let after = db.range::<&[u8], _>((Bound::Excluded(key), Bound::Unbounded));
            scan(after.map(|row| {
                let (key, value) = row?;
                self.count_access(&value);
                Ok((key.to_vec(), value.to_vec()))
            }))
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.guarded(|db| {
            db.flush()?;
            sync_recursively(&self.path)
        })
    }
}

impl Drop for SledKv {
    fn drop(&mut self) {
        let db = self.db.take();
        let closed = guard(move || {
            drop(db);
            Ok(())
        });
        if let Err(error) = closed {
            tracing::warn!(
                %error,
                "cannot close the state store; the next start rebuilds it if necessary"
            );
        }
    }
}

/// Lists the files of a sled directory, and its subdirectories after their contents. A listed file
/// may be gone when it is used, because sled deletes outdated blobs and snapshots in the background.
fn paths_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            paths.extend(paths_in(&entry.path())?);
        }
        paths.push(entry.path());
    }
    Ok(paths)
}

/// Fsyncs a sled directory: its files, its subdirectories, the directory itself and its parent.
fn sync_recursively(path: &Path) -> io::Result<()> {
    for file_path in paths_in(path)? {
        if let Some(file) = if_exists(File::open(file_path))? {
            file.sync_all()?;
        }
    }

    sync_directory(path)?;
    if let Some(parent) = path.parent() {
        sync_directory(parent)?;
    }
    Ok(())
}

/// Opens a database, and retries while its file is locked.
///
/// A database that this process has closed keeps its file lock until its last background job
/// finishes. No other process can hold the lock, because this process has locked the data
/// directory.
pub(crate) fn open_unlocked(config: &sled::Config) -> sled::Result<sled::Db> {
    let mut retries_left = LOCKED_RETRIES_MAX;
    loop {
        match config.open() {
            Err(sled::Error::Io(error))
                if retries_left > 0 && error.to_string().contains("could not acquire lock") =>
            {
                retries_left -= 1;
                std::thread::park_timeout(LOCKED_RETRY_DELAY);
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_skips_files_that_were_deleted_after_the_listing() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        std::fs::create_dir(dir.path().join("blobs")).expect("the directory is created");
        // A dangling link is listed, but cannot be opened, like a file that has just been deleted.
        for name in ["blobs/1", "snap.1"] {
            std::os::unix::fs::symlink("deleted", dir.path().join(name))
                .expect("the link is created");
        }
        sync_recursively(dir.path()).expect("the sync succeeds");
    }

    #[test]
    fn guard_maps_quota_to_full_disk_and_panic_to_corruption() {
        let quota = guard::<()>(|| Err(io::ErrorKind::QuotaExceeded.into()));
        assert_eq!(quota.map_err(|error| error.kind()), Err(io::ErrorKind::StorageFull));
        let panicked = guard::<()>(|| panic!("damaged"));
        assert_eq!(panicked.map_err(|error| error.kind()), Err(io::ErrorKind::InvalidData));
    }
}
