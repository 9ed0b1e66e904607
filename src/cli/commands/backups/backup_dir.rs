//! Manages a directory of timestamped backups for `backup --keep`. Files with other names are never
//! touched.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;

use crate::cli::CliError;

/// The file name pattern. The timestamp is in UTC, so names sort by age.
const DATED: &str = "oarlock-%Y-%m-%dT%H%M%SZ.backup";
/// The suffix of an incomplete backup.
pub(super) const PART: &str = ".part";

/// Returns the path for a backup that starts now.
pub(super) fn next_file(directory: &Path) -> PathBuf {
    directory.join(Timestamp::now().strftime(DATED).to_string())
}

/// Lists the files whose name is the backup pattern followed by `end`, oldest first.
fn dated(directory: &Path, end: &str) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(end));
        if name.is_some_and(|name| DateTime::strptime(DATED, name).is_ok()) {
            files.push(path);
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// Deletes all but `count` backups, and the partial files of interrupted backups. `written` is
/// always retained, even if a wrong clock gave other files later timestamps.
pub(super) fn prune(directory: &Path, written: &Path, count: NonZeroUsize) -> std::io::Result<()> {
    let others = dated(directory, "")?.into_iter().rev().filter(|file| file != written);
    let left = dated(directory, PART)?.into_iter().filter(|part| !is_being_written(part));
    others.skip(count.get() - 1).chain(left).try_for_each(|file| match fs::remove_file(file) {
        // A concurrent backup has just renamed or deleted it.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    })
}

/// A running backup holds a file lock on its partial file.
fn is_being_written(part: &Path) -> bool {
    File::open(part).is_ok_and(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Fails if `path` is a directory. The error lists the backups in it, because a container without a
/// shell has no other way to show them.
pub(super) fn reject_directory(path: &Path) -> Result<(), CliError> {
    if !path.is_dir() {
        return Ok(());
    }
    let directory = path.display();
    let files = dated(path, "")
        .map_err(|error| CliError::usage(format!("cannot read {directory}: {error}")))?;
    let mut lines = vec![format!(
        "{directory} is a directory; specify a backup file, or use --from-node for a node's \
             data directory"
    )];
    lines.extend(files.iter().map(|file| format!("  {}", file.display())));
    Err(CliError::usage(lines.join("\n")))
}
