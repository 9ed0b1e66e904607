//! The file `rejected`, which keeps a permanently rejected node from starting again.
//!
//! The file's existence is what counts. Its content is the reason as plain text, so that an
//! operator can read it, and may be missing if the disk was full.

use std::io;

use crate::disk::{Files, read};

/// Name of the file in the data directory.
pub const FILE_NAME: &str = "rejected";

/// Creates the file and syncs it.
pub fn save(files: &dyn Files, reason: &str) -> io::Result<()> {
    let file = match files.create(FILE_NAME) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull && files.release_reserve()? => {
            files.create(FILE_NAME)?
        }
        created => created?,
    };
    // An empty file rejects the node just as well.
    let _ = file.write_at(format!("{reason}\n").as_bytes(), 0).and_then(|()| file.sync());
    files.sync_dir()
}

/// Returns the stored reason, or `None` if the node was not rejected.
pub fn load(files: &dyn Files) -> io::Result<Option<String>> {
    let bytes = read(files, FILE_NAME)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{MemoryFiles, Survival};

    #[test]
    fn rejection_survives_a_power_loss() {
        let files = MemoryFiles::new();
        assert_eq!(load(&files).expect("the rejection loads"), None);
        save(&files, "a reason").expect("the save succeeds");
        let files = files.crash(Survival::Synced);
        assert_eq!(load(&files).expect("the rejection loads").as_deref(), Some("a reason"));
    }

    #[test]
    fn empty_or_garbled_file_still_rejects() {
        for content in [&b""[..], b"\xff\xfe"] {
            let files = MemoryFiles::new();
            files
                .create(FILE_NAME)
                .and_then(|file| file.write_at(content, 0))
                .expect("the file is written");
            assert!(load(&files).expect("the rejection loads").is_some());
        }
    }
}
