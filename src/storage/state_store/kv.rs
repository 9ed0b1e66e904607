//! The key-value interface underneath the state store: ordered maps of bytes in one directory.
//!
//! A real node uses sled (`sled_kv`). The simulation supplies a backend on its simulated disk.

use std::io;

use crate::disk::Files;

/// A key and its new value, or `None` to delete the key.
pub(crate) type KvWrite = (Vec<u8>, Option<Vec<u8>>);

/// A key and its value.
type KvPair = (Vec<u8>, Vec<u8>);

/// Key-value pairs in key order.
pub(crate) type KvPairs = Vec<KvPair>;

/// A scan ends with the pair at which it reaches this size. This bounds its memory, and keeps every
/// call short, so the watchdog can treat a long call as a hang.
const SCAN_BYTES_MAX: usize = 1024 * 1024;

/// Collects the first pairs of a range, for [`KvStore::rows_after`].
pub(crate) fn scan(range: impl Iterator<Item = io::Result<KvPair>>) -> io::Result<KvPairs> {
    let mut pairs = Vec::new();
    let mut bytes = 0;
    for pair in range {
        let (key, value) = pair?;
        bytes += key.len() + value.len();
        pairs.push((key, value));
        if bytes >= SCAN_BYTES_MAX {
            break;
        }
    }
    Ok(pairs)
}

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
    /// Returns the first pairs whose keys are greater than `key`, and at least one if there are any.
    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs>;
    /// Makes everything durable.
    fn sync(&self) -> io::Result<()>;

    /// Calls `visit` for every pair in key order, and stops at the first error. Keys must not be
    /// empty.
    fn for_each(&self, visit: &mut VisitFn<'_>) -> io::Result<()> {
        let mut rows = self.rows_after(&[])?;
        while let Some((last_key, _)) = rows.last() {
            for (key, value) in &rows {
                visit(key, value)?;
            }
            rows = self.rows_after(last_key)?;
        }
        Ok(())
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
    /// Returns the total size of a store's files, without opening the store.
    fn bytes(&self, name: &str) -> io::Result<u64>;
    /// Returns whether a call into one of the stores has hung, which makes all of them unusable.
    fn is_hung(&self) -> bool {
        false
    }
}
