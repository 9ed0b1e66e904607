//! The key-value interface underneath the state store: ordered maps of bytes in one directory.
//!
//! A real node uses sled (`sled_kv`). The simulation supplies a backend on its simulated disk.

use std::io;

use crate::disk::Files;

/// A key and its new value, or `None` to delete the key.
pub(crate) type KvWrite = (Vec<u8>, Option<Vec<u8>>);

/// Key-value pairs in key order.
pub(crate) type KvPairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Maximum number of pairs that one scan returns. This keeps every call short, so the watchdog can
/// treat a long call as a hang.
pub(crate) const SCAN_ROWS_MAX: usize = 512;

/// A callback that receives a key and its value.
pub(crate) type VisitFn<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

/// An ordered map from byte keys to byte values.
///
/// After a `StorageFull` error, a retry may succeed. After any other error the store is unusable.
pub(crate) trait KvStore: Send {
    /// Applies the changes atomically with respect to a process crash. A power loss may still lose
    /// them until [`KvStore::sync`] returns.
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()>;
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;
    /// Returns up to [`SCAN_ROWS_MAX`] pairs whose keys are greater than `key`.
    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs>;
    /// Makes everything durable.
    fn sync(&self) -> io::Result<()>;

    /// Calls `visit` for every pair in key order, and stops at the first error. Keys must not be
    /// empty.
    fn for_each(&self, visit: &mut VisitFn<'_>) -> io::Result<()> {
        let mut rows = self.rows_after(&[])?;
        loop {
            for (key, value) in &rows {
                visit(key, value)?;
            }
            match rows.last() {
                // Only a full scan can have left further rows.
                Some((last, _)) if rows.len() == SCAN_ROWS_MAX => rows = self.rows_after(last)?,
                Some(_) | None => return Ok(()),
            }
        }
    }
}

/// Opens and removes the named key-value stores in one directory.
pub(crate) trait KvBackend: Send {
    /// Returns the directory, which also contains other files such as `CURRENT`.
    fn files(&self) -> &dyn Files;
    /// Opens a store, creating it if it does not exist.
    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>>;
    /// Removes a closed store. Succeeds if the store does not exist.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Returns whether a call into one of the stores has hung, which makes all of them unusable.
    fn is_hung(&self) -> bool {
        false
    }
}
