//! Size-based rotation of the audit file, with a limit on the total size of all files.
//!
//! ```text
//! audit.log               the current file
//! audit.log.d/00000007    rotated files; a higher number is newer
//! ```
//!
//! Rotated files are in a subdirectory so that logrotate patterns do not match them.
//!
//! The directory also serves as a marker. An upgrade must not start deleting audit records that an
//! operator expects to keep. The directory is created when a new chain starts or a limit is
//! configured, and the default limit applies only to chains that have it.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Default limit on the total size of the audit files.
const BYTES_MAX_DEFAULT: u64 = 1 << 30;
/// On a small disk, the default limit is the file system size divided by this number.
const DISK_SHARE: u64 = 4;
/// The current file is rotated when it reaches the total limit divided by this number.
const PARTS: u64 = 10;

/// The configured rotation policy of the audit file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// Another program, such as logrotate, rotates the file.
    External,
    /// The node applies the default size limit, unless the chain was started without rotation.
    Default,
    /// The node limits all audit files to this many bytes in total.
    Bytes(u64),
}

/// The directory that holds the rotated files of this audit file.
pub fn folder_of(file: &Path) -> PathBuf {
    file.with_added_extension("d")
}

fn name_of(number: u64) -> String {
    format!("{number:08}")
}

/// Parses the name of a rotated file. Returns `None` for a name that this module would not
/// generate, such as `2026`.
fn number_of(name: &str) -> Option<u64> {
    name.parse().ok().filter(|number| name_of(*number) == name)
}

/// Lists the rotated files with their numbers, oldest first. Other files in the directory are
/// ignored.
pub fn rotated(file: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let entries = match fs::read_dir(folder_of(file)) {
        Ok(entries) => entries,
        // The directory exists only if the node rotates the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(number_of) {
            files.push((number, entry.path()));
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// Advice for the operator if no rotation policy applies to the audit file.
pub const UNBOUNDED_ADVICE: &str = "set audit_bytes_max to let the node rotate the file and delete the oldest records beyond that \
     size (archive a larger file first), or set audit_rotation = \"external\" if logrotate rotates \
     it";

impl Retention {
    /// Whether the operator still has to choose a policy: none is configured, and the chain was
    /// started without rotation, for example by an earlier release.
    pub fn is_undecided(self, file: &Path) -> bool {
        // Right after an external rotation, only the sidecar file shows that a chain exists.
        let has_chain = has_content(file) || has_content(&file.with_added_extension("last"));
        self == Self::Default && has_chain && !folder_of(file).is_dir()
    }
}

fn has_content(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0)
}

/// Rotates one audit file and deletes its oldest rotated files.
pub(super) struct Rotation {
    file: PathBuf,
    bytes_max: u64,
    /// Whether the last attempt failed, so that a failure is logged once.
    is_failing: bool,
}

impl Rotation {
    /// Returns `None` if the node does not rotate this file. Call it before the first line is
    /// written.
    pub(super) fn begin(file: &Path, retention: Retention) -> io::Result<Option<Self>> {
        // No policy is configured, and the file was started without rotation.
        if retention.is_undecided(file) {
            tracing::warn!(
                file = %file.display(),
                "this node does not rotate its audit file: {UNBOUNDED_ADVICE}"
            );
            return Ok(None);
        }

        let bytes_max = match retention {
            // Another tool rotates the file.
            Retention::External => return Ok(None),
            Retention::Bytes(bytes) => bytes,
            Retention::Default => {
                // On a small disk, the default limit is a fraction of the disk's size.
                let disk = rustix::fs::statvfs(file)?;
                let share = disk.f_blocks.saturating_mul(disk.f_frsize) / DISK_SHARE;
                // Some file systems report a size of zero.
                if share == 0 { BYTES_MAX_DEFAULT } else { share.min(BYTES_MAX_DEFAULT) }
            }
        };

        // The directory of rotated files tells a later start that this node rotates the file, so it
        // must exist before the first line. A failure is not fatal: each rotation tries again.
        let mut rotation = Self { file: file.to_owned(), bytes_max, is_failing: false };
        let result = rotation.create_directory();
        rotation.log_first_failure(result);
        Ok(Some(rotation))
    }

    /// Rotates the file if `length` has reached the threshold. The writer detects the rename and
    /// opens a new file.
    pub(super) fn rotate_if_due(&mut self, length: u64) {
        if length >= self.bytes_max / PARTS {
            let result = self.rotate();
            self.log_first_failure(result);
        }
    }

    fn log_first_failure(&mut self, result: io::Result<()>) {
        let failed_before = std::mem::replace(&mut self.is_failing, result.is_err());
        if let Err(error) = result
            && !failed_before
        {
            tracing::error!(%error, "cannot rotate the audit file; it keeps growing");
        }
    }

    fn create_directory(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder_of(&self.file))
    }

    /// Deletes the oldest files beyond the limit, then renames the current file. Deletion comes
    /// first, because a full disk may have no space for another directory entry.
    fn rotate(&self) -> io::Result<()> {
        self.create_directory()?;
        let rotated_files = rotated(&self.file)?;

        // Keep the newest files that fit next to the current file and a full successor.
        let mut total_bytes = fs::metadata(&self.file)?.len() + self.bytes_max / PARTS;
        for (_, path) in rotated_files.iter().rev() {
            total_bytes = total_bytes.saturating_add(fs::metadata(path)?.len());
            if total_bytes > self.bytes_max {
                fs::remove_file(path)?;
                tracing::info!(
                    file = %path.display(), audit_bytes_max = self.bytes_max,
                    "deleting the oldest audit records"
                );
            }
        }

        let number = match rotated_files.last() {
            Some((newest, _)) => newest.saturating_add(1),
            None => 1,
        };

        // Fsync first. Otherwise a power failure could lose the tail of this file while the next
        // file already continues its hash chain.
        fs::File::open(&self.file)?.sync_data()?;
        fs::rename(&self.file, folder_of(&self.file).join(name_of(number)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_ignores_foreign_file_names() {
        assert_eq!(number_of("00000007"), Some(7));
        for foreign in ["2026", "+0000007", "000000007", "00000007.gz"] {
            assert_eq!(number_of(foreign), None, "{foreign}");
        }
    }
}
