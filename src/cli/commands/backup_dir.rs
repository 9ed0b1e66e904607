//! A folder of backups that have the time in their names. Files with other names are never touched.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;

use crate::cli::Failure;

/// The name of a backup in a folder. The time is UTC, so names sort by age.
const DATED: &str = "oarlock-%Y-%m-%dT%H%M%SZ.backup";
/// The end of the name of a file that is not complete.
pub(super) const PART: &str = ".part";

/// The file for a backup that begins now.
pub(super) fn next_file(folder: &Path) -> PathBuf {
    folder.join(Timestamp::now().strftime(DATED).to_string())
}

/// The files of a folder that have a dated name followed by `end`, oldest first.
fn dated(folder: &Path, end: &str) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(end));
        if name.is_some_and(|name| DateTime::strptime(DATED, name).is_ok()) {
            files.push(path);
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// Deletes the dated backups beyond `count`, and the parts that interrupted backups left. `written` stays even if
/// others have later names, because a clock may have been wrong.
pub(super) fn prune(folder: &Path, written: &Path, count: NonZeroUsize) -> std::io::Result<()> {
    let others = dated(folder, "")?.into_iter().rev().filter(|file| file != written);
    let left = dated(folder, PART)?.into_iter().filter(|part| !is_being_written(part));
    others.skip(count.get() - 1).chain(left).try_for_each(|file| match fs::remove_file(file) {
        // Another backup has just renamed or deleted it.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    })
}

/// A backup locks its part until it ends.
fn is_being_written(part: &Path) -> bool {
    File::open(part).is_ok_and(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Refuses a folder in place of a backup, and lists its backups: a container without a shell has no other way.
pub(super) fn refuse_folder(path: &Path) -> Result<(), Failure> {
    if !path.is_dir() {
        return Ok(());
    }
    let folder = path.display();
    let files =
        dated(path, "").map_err(|error| Failure::usage(format!("read {folder}: {error}")))?;
    let mut lines =
        vec![format!("{folder} is a folder: name a backup, or a node's data with --from-node")];
    lines.extend(files.iter().map(|file| format!("  {}", file.display())));
    Err(Failure::usage(lines.join("\n")))
}
