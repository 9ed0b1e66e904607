//! Where the rows of the view lie: ordered maps from bytes to bytes, in one directory.
//!
//! Nodes use sled (`sled_trees`). A simulation brings trees on its own disk.

use std::io;

use crate::disk::Files;

/// A key with its new value, or `None` to remove it.
pub(crate) type KvWrite = (Vec<u8>, Option<Vec<u8>>);

/// Keys with their values, in the order of the keys.
pub(crate) type KvPairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Maximum number of rows of one answer. Each call into a tree is a small piece of work, so one that
/// takes long hangs.
pub(crate) const SCAN_ROWS_MAX: usize = 512;

/// Receives a key and its value.
pub(crate) type VisitFn<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

/// An ordered map on disk. `StorageFull` means that the same call may succeed later. After any other
/// error the tree cannot be used.
pub(crate) trait KvStore: Send {
    /// Applies all of the changes, or none if the process ends meanwhile. They may be lost with the
    /// power until [`KvStore::sync`].
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()>;
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;
    /// Returns the next [`SCAN_ROWS_MAX`] rows after a key; fewer at the end.
    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs>;
    /// Makes everything durable.
    fn sync(&self) -> io::Result<()>;

    /// Calls `each` for every key in order, until it fails. No key is empty.
    fn for_each(&self, each: &mut VisitFn<'_>) -> io::Result<()> {
        let mut rows = self.rows_after(&[])?;
        loop {
            rows.iter().try_for_each(|(key, value)| each(key, value))?;
            match rows.last() {
                Some((last, _)) if rows.len() == SCAN_ROWS_MAX => rows = self.rows_after(last)?,
                Some(_) | None => return Ok(()),
            }
        }
    }
}

/// The trees of one directory.
pub(crate) trait KvBackend: Send {
    /// The directory, which also has files of other kinds.
    fn files(&self) -> &dyn Files;
    /// Opens a tree, or creates an empty one.
    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>>;
    /// Removes a tree that is not open. It may be missing already.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Whether a call into one of the trees does not return. Then none of them can be used any more.
    fn is_hung(&self) -> bool {
        false
    }
}
