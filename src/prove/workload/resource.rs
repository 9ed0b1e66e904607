//! An in-memory fenced resource. It tracks the highest token per lock and rejects lower ones, as
//! any resource that is protected by a lock should.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// A fake resource that enforces fencing: it stores the highest token seen for each lock.
#[derive(Default)]
pub(super) struct Resource(Mutex<BTreeMap<String, u64>>);

impl Resource {
    /// Fails with the highest token if the write has a lower one.
    pub(super) fn write(&self, name: &str, token: u64) -> Result<(), u64> {
        let mut highest_tokens = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let highest = highest_tokens.entry(name.to_owned()).or_default();
        if token < *highest {
            return Err(*highest);
        }
        *highest = token;
        Ok(())
    }
}
