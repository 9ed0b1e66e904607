//! Persists the latest fencing tokens as a JSON object that maps lock names to tokens.
//!
//! Each write replaces the file atomically, so a crash leaves either the old or the new tokens.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The file in which a fenced HTTP service persists the highest fencing token of each lock, so that
/// it still rejects stale lock holders after a restart.
#[derive(Debug)]
pub(super) struct TokenFile {
    path: PathBuf,
    /// Excludes other processes. This is a separate file, because replacing the token file would
    /// discard a lock on it.
    _lock_file: File,
}

impl TokenFile {
    /// Locks the file and loads its tokens.
    pub(super) fn open(path: PathBuf) -> io::Result<(Self, BTreeMap<String, u64>)> {
        // Two processes would overwrite each other's tokens.
        let lock_path = path.with_added_extension("lock");
        let lock_file =
            File::options().create(true).truncate(false).write(true).open(&lock_path)?;
        match lock_file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let message = format!("{} is in use by another process", path.display());
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }

        // Only a missing file counts as empty. Ignoring a corrupt one would admit former holders.
        let tokens = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                let message =
                    format!("{} is not a valid file of fencing tokens: {error}", path.display());
                io::Error::new(io::ErrorKind::InvalidData, message)
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(error),
        };
        Ok((Self { path, _lock_file: lock_file }, tokens))
    }

    /// Returns after the tokens are on disk.
    pub(super) fn write(&self, tokens: &BTreeMap<String, u64>) -> io::Result<()> {
        let temporary_path = self.path.with_added_extension("next");
        let mut file = File::create(&temporary_path)?;
        file.write_all(&serde_json::to_vec(tokens)?)?;
        file.sync_all()?;
        fs::rename(&temporary_path, &self.path)?;

        // The rename is durable only once the directory is synced. The parent of a bare file name
        // is the empty path, which cannot be opened.
        let directory = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        File::open(directory)?.sync_all()
    }
}
