//! An in-memory key-value store. It is the fallback when sled hangs, and part of the simulation's
//! backend.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Mutex;

use crate::state_store::kv::{KvPairs, KvStore, KvWrite, scan};
use crate::util::mutex::lock;

/// An in-memory implementation of the state store's key-value interface. A node falls back to it
/// when sled hangs, and the simulation uses it in place of sled.
#[derive(Default)]
pub(crate) struct MemoryKv(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

impl KvStore for MemoryKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        let mut rows = lock(&self.0);
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(lock(&self.0).get(key).cloned())
    }

    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs> {
        let rows = lock(&self.0);
        let next = rows.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        scan(next.map(|(key, value)| Ok((key.clone(), value.clone()))))
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
