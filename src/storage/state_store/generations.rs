//! Manages the generations of the state store in the directory `state`.
//!
//! ```text
//!  CURRENT        contains the name of the store in use; replaced atomically
//!  state-<n>      a store
//!  state.bad-<n>  a corrupt store, quarantined for investigation
//! ```
//!
//! `CURRENT` is switched to a new store once that store has a synced checkpoint, and is changed
//! before the store that it named is removed. A crash at any step therefore leaves `CURRENT` either
//! missing or at a complete store, and the next startup removes all other stores.

use std::collections::BTreeMap;
use std::io;

use crate::codec;
use crate::disk::{self, if_exists};
use crate::state_store::kv::KvBackend;

const KIND: u8 = 0x43;
const SEED: u32 = 0x4355_5252;
const POINTER: &str = "CURRENT";
const STORE_PREFIX: &str = "state-";
const QUARANTINE_PREFIX: &str = "state.bad-";
/// Number of quarantined stores to retain. Beyond this, the oldest is removed with a warning.
const QUARANTINED_KEPT: usize = 3;

/// The state stores in a node's `state` directory, of which at most one is current.
pub(crate) struct Generations {
    pub(crate) backend: Box<dyn KvBackend>,
    current: Option<String>,
    /// The highest number that a store has had in this process. A name is never reused, because
    /// sled's background jobs can access the files of a store after it was closed.
    last_number: u64,
    /// The stores that are quarantined instead of removed, each with the reason.
    corrupt_stores: BTreeMap<String, String>,
}

impl Generations {
    /// Finds the current store, and removes the others.
    ///
    /// No crash leaves a `CURRENT` that is invalid, or a node without both `CURRENT` and the means
    /// to rebuild its state. In those cases, the stores are quarantined instead.
    pub(crate) fn open(backend: Box<dyn KvBackend>, can_rebuild_state: bool) -> io::Result<Self> {
        let mut generations =
            Self { backend, current: None, last_number: 0, corrupt_stores: BTreeMap::new() };
        generations.last_number = generations.numbers(STORE_PREFIX)?.last().copied().unwrap_or(0);

        let names = generations.names(STORE_PREFIX)?;
        let pointer = disk::read(generations.backend.files(), POINTER)?;
        generations.current =
            pointer.as_deref().and_then(parse_pointer).filter(|name| names.contains(name));
        if generations.current.is_none() && (pointer.is_some() || !can_rebuild_state) {
            for name in names {
                generations.mark_corrupt(name, "no valid CURRENT file refers to it".to_owned());
            }
        }

        generations.remove_unused()?;
        Ok(generations)
    }

    /// Returns the name of the store that `CURRENT` references.
    pub(crate) fn current(&self) -> Option<&str> {
        self.current.as_deref()
    }

    /// Returns whether any quarantined store exists.
    pub(crate) fn has_quarantined(&self) -> io::Result<bool> {
        Ok(!self.numbers(QUARANTINE_PREFIX)?.is_empty())
    }

    /// Returns an unused name for a new store.
    pub(crate) fn next_name(&mut self) -> String {
        self.last_number += 1;
        format!("{STORE_PREFIX}{}", self.last_number)
    }

    /// Has a store quarantined instead of removed when it is no longer current.
    pub(crate) fn mark_corrupt(&mut self, name: String, reason: String) {
        self.corrupt_stores.insert(name, reason);
    }

    /// Durably points `CURRENT` at the store `name`, and removes the previous store.
    pub(crate) fn switch(&mut self, name: &str) -> io::Result<()> {
        let mut bytes = Vec::new();
        codec::frame(KIND, SEED, &mut bytes, |out| out.extend_from_slice(name.as_bytes()));
        disk::replace(self.backend.files(), POINTER, &bytes)?;
        self.current = Some(name.to_owned());
        self.remove_unused()
    }

    /// Removes all stores, which must be closed. This needs no free disk space. The caller must
    /// have verified that the snapshot and the log can replace the current store.
    pub(crate) fn remove_all(&mut self) -> io::Result<()> {
        let files = self.backend.files();
        if if_exists(files.remove(POINTER))?.is_some() {
            files.sync_dir()?;
        }
        self.current = None;
        self.remove_unused()
    }

    /// Removes or quarantines every store except the current one. They must be closed.
    pub(crate) fn remove_unused(&mut self) -> io::Result<()> {
        for name in self.names(STORE_PREFIX)? {
            if self.current() == Some(&name) {
                continue;
            }
            if let Some(reason) = self.corrupt_stores.remove(&name) {
                self.quarantine(&name, &reason)?;
            } else if let Err(error) = self.backend.remove(&name) {
                // The remains do no harm, and the next call tries again.
                tracing::warn!(%error, name, "cannot remove an unused state store");
            }
        }
        Ok(())
    }

    /// Returns whether the files of a store are larger than `bytes_max`. A store whose files cannot
    /// be listed is not oversized: opening it reports the fault.
    pub(crate) fn is_oversized(&self, name: &str, bytes_max: u64) -> bool {
        self.backend.bytes(name).is_ok_and(|bytes| bytes > bytes_max)
    }

    /// Removes the quarantined stores that are larger than `bytes_max`.
    pub(crate) fn remove_oversized_quarantined(&self, bytes_max: u64) -> io::Result<()> {
        for name in self.names(QUARANTINE_PREFIX)? {
            if self.is_oversized(&name, bytes_max) {
                tracing::warn!(name, "removing an oversized quarantined state store");
                self.backend.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Renames a corrupt store to `state.bad-<n>`.
    fn quarantine(&self, name: &str, reason: &str) -> io::Result<()> {
        let earlier_numbers = self.numbers(QUARANTINE_PREFIX)?;
        let new_number = earlier_numbers.last().copied().unwrap_or(0) + 1;
        let new_name = format!("{QUARANTINE_PREFIX}{new_number}");
        tracing::error!(
            from = name,
            to = new_name,
            why = reason,
            "the state store is corrupt; quarantining and rebuilding it"
        );
        self.backend.files().rename(name, &new_name)?;

        // The store that was just renamed counts towards the limit too.
        for number in earlier_numbers.iter().rev().skip(QUARANTINED_KEPT - 1) {
            let old_name = format!("{QUARANTINE_PREFIX}{number}");
            tracing::warn!(name = old_name, "removing the oldest quarantined state store");
            self.backend.remove(&old_name)?;
        }
        self.backend.files().sync_dir()
    }

    /// Returns the names in the directory that consist of `prefix` and a number.
    fn names(&self, prefix: &str) -> io::Result<Vec<String>> {
        Ok(self.numbers(prefix)?.iter().map(|number| format!("{prefix}{number}")).collect())
    }

    /// Returns the numbers that follow a prefix in the directory, in order.
    fn numbers(&self, prefix: &str) -> io::Result<Vec<u64>> {
        let names = self.backend.files().list()?;
        let number = |name: &String| name.strip_prefix(prefix)?.parse().ok();
        let mut numbers: Vec<u64> = names.iter().filter_map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}

/// Returns the store name in the contents of `CURRENT`, or `None` if they are invalid.
fn parse_pointer(bytes: &[u8]) -> Option<String> {
    match codec::parse(bytes, SEED) {
        Ok(frame) if frame.kind == KIND && frame.bytes == bytes.len() => {
            Some(String::from_utf8_lossy(frame.payload).into_owned())
        }
        Ok(_) => None,
        Err(error) => {
            tracing::error!(%error, "the CURRENT file is corrupt");
            None
        }
    }
}
