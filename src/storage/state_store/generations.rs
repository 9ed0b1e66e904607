//! Manages the generations of the state store in the directory `state`.
//!
//! ```text
//!  CURRENT        contains the name of the store in use; replaced atomically
//!  state-<n>      a store
//!  state.bad-<n>  a corrupt store, quarantined for investigation
//! ```
//!
//! A new store is filled and synced before `CURRENT` is switched to it. A crash before the switch
//! leaves an unreferenced store, which the next startup removes.

use std::io;

use crate::state_store::kv::KvBackend;
use crate::{codec, disk};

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
}

impl Generations {
    /// Returns the name of the store that `CURRENT` references, if both exist, and removes all
    /// other stores. If there is no current store, the others are quarantined instead.
    ///
    /// `is_new_node` means that there is no snapshot and nothing was purged from the log. On such a
    /// node a missing `CURRENT` only indicates a crash while the first store was created, so that
    /// store is removed without reporting corruption.
    pub(crate) fn current(&self, is_new_node: bool) -> io::Result<Option<String>> {
        let store_numbers = self.numbers(STORE_PREFIX)?;
        let current = self.read_pointer()?.filter(|name| {
            number(name, STORE_PREFIX).is_some_and(|number| store_numbers.contains(&number))
        });
        let is_first_start_incomplete =
            is_new_node && disk::read(self.backend.files(), POINTER)?.is_none();

        for number in store_numbers {
            let name = format!("{STORE_PREFIX}{number}");
            match &current {
                Some(current) if *current == name => {}
                // A crash came before the switch to this store, or before its removal.
                Some(_) => {
                    tracing::info!(name, "removing an unused state store of an earlier run");
                    self.backend.remove(&name)?;
                }
                None if is_first_start_incomplete => {
                    tracing::info!(
                        name,
                        "removing a state store that the first start left incomplete"
                    );
                    self.backend.remove(&name)?;
                }
                None => self.quarantine(&name, "no valid CURRENT file refers to it")?,
            }
        }
        Ok(current)
    }

    /// Returns whether any quarantined store exists.
    pub(crate) fn has_quarantined(&self) -> io::Result<bool> {
        Ok(!self.numbers(QUARANTINE_PREFIX)?.is_empty())
    }

    /// Returns an unused name for a new store.
    pub(crate) fn next_name(&self) -> io::Result<String> {
        let number = self.numbers(STORE_PREFIX)?.last().copied().unwrap_or(0) + 1;
        Ok(format!("{STORE_PREFIX}{number}"))
    }

    /// Durably points `CURRENT` at the store `name`.
    pub(crate) fn switch(&self, name: &str) -> io::Result<()> {
        let mut bytes = Vec::new();
        codec::frame(KIND, SEED, &mut bytes, |out| out.extend_from_slice(name.as_bytes()));
        disk::replace(self.backend.files(), POINTER, &bytes)
    }

    /// Removes a store that is not current. A failure is only logged, because the next startup
    /// removes the remains.
    pub(crate) fn remove(&self, name: &str) {
        if let Err(error) = self.backend.remove(name) {
            tracing::warn!(%error, name, "cannot remove an unused state store");
        }
    }

    /// Renames a corrupt store to `state.bad-<n>`.
    pub(crate) fn quarantine(&self, name: &str, reason: &str) -> io::Result<()> {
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

    /// Returns the store name in `CURRENT`, or `None` if that file is missing or invalid.
    fn read_pointer(&self) -> io::Result<Option<String>> {
        let Some(bytes) = disk::read(self.backend.files(), POINTER)? else { return Ok(None) };
        match codec::parse(&bytes, SEED) {
            Ok(frame) if frame.kind == KIND && frame.bytes == bytes.len() => {
                let name = String::from_utf8_lossy(frame.payload).into_owned();
                let is_store_name = number(&name, STORE_PREFIX).is_some();
                Ok(is_store_name.then_some(name))
            }
            Ok(_) => Ok(None),
            Err(error) => {
                tracing::error!(%error, "the CURRENT file is corrupt");
                Ok(None)
            }
        }
    }

    /// Returns the numbers that follow a prefix in the directory, in order.
    fn numbers(&self, prefix: &str) -> io::Result<Vec<u64>> {
        let names = self.backend.files().list()?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| number(name, prefix)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}

fn number(name: &str, prefix: &str) -> Option<u64> {
    name.strip_prefix(prefix)?.parse().ok()
}
