//! The views of a node: one is current, damaged ones are set aside.
//!
//! ```text
//!  CURRENT        names the view in use; replaced atomically
//!  state-<n>      a view
//!  state.bad-<n>  a view that could not be trusted
//! ```
//! A crash while a new view is built leaves one that `CURRENT` does not name; it was never used, and
//! the next start removes it.

use std::io;

use crate::state_store::kv::KvBackend;
use crate::{codec, disk};

const KIND: u8 = 0x43;
const SEED: u32 = 0x4355_5252;
const POINTER: &str = "CURRENT";
const STORE_PREFIX: &str = "state-";
const QUARANTINE_PREFIX: &str = "state.bad-";
/// Damaged views that are kept. Another one replaces the oldest, with a warning.
const QUARANTINED_KEPT: usize = 3;

pub(crate) struct Generations {
    pub(crate) backend: Box<dyn KvBackend>,
}

impl Generations {
    /// Returns the name of the view that `CURRENT` names, if both exist, and removes the others.
    /// Without a current view it sets them aside. `is_new_node` says that there is no snapshot yet and that the log has
    /// everything: the first view may then be unfinished.
    pub(crate) fn current(&self, is_new_node: bool) -> io::Result<Option<String>> {
        let stores = self.numbers(STORE_PREFIX)?;
        let found = self.read_pointer()?.filter(|name| {
            number(name, STORE_PREFIX).is_some_and(|number| stores.contains(&number))
        });
        let is_unfinished = is_new_node && disk::read(self.backend.files(), POINTER)?.is_none();
        for number in stores {
            let name = format!("{STORE_PREFIX}{number}");
            match &found {
                Some(current) if *current == name => {}
                None if is_unfinished => {
                    tracing::info!(name, "removing a view that the first start left unfinished");
                    self.backend.remove(&name)?;
                }
                Some(_) => {
                    tracing::info!(name, "removing a view that an earlier run left unused");
                    self.backend.remove(&name)?;
                }
                None => self.quarantine(&name, "no valid CURRENT file names it")?,
            }
        }
        Ok(found)
    }

    /// Whether a view that was set aside is still kept.
    pub(crate) fn has_quarantined(&self) -> io::Result<bool> {
        Ok(!self.numbers(QUARANTINE_PREFIX)?.is_empty())
    }

    /// Returns the name for a new view.
    pub(crate) fn next_name(&self) -> io::Result<String> {
        let number = self.numbers(STORE_PREFIX)?.last().copied().unwrap_or(0) + 1;
        Ok(format!("{STORE_PREFIX}{number}"))
    }

    /// Makes a view the current one, durably.
    pub(crate) fn switch(&self, name: &str) -> io::Result<()> {
        let mut bytes = Vec::new();
        codec::frame(KIND, SEED, &mut bytes, |out| out.extend_from_slice(name.as_bytes()));
        disk::replace(self.backend.files(), POINTER, &bytes)
    }

    /// Removes a view that `CURRENT` does not name. The next start removes what is left of it.
    pub(crate) fn remove(&self, name: &str) {
        if let Err(error) = self.backend.remove(name) {
            tracing::warn!(%error, name, "an unused view could not be removed");
        }
    }

    /// Renames a view that cannot be trusted, and keeps it.
    pub(crate) fn quarantine(&self, name: &str, why: &str) -> io::Result<()> {
        let kept = self.numbers(QUARANTINE_PREFIX)?;
        let to = format!("{QUARANTINE_PREFIX}{}", kept.last().copied().unwrap_or(0) + 1);
        tracing::error!(
            from = name,
            to,
            why,
            "the view of the state cannot be trusted; it is set aside and built anew"
        );
        self.backend.files().rename(name, &to)?;
        for number in kept.iter().rev().skip(QUARANTINED_KEPT - 1) {
            let old = format!("{QUARANTINE_PREFIX}{number}");
            tracing::warn!(name = old, "removing the oldest view that was set aside");
            self.backend.remove(&old)?;
        }
        self.backend.files().sync_dir()
    }

    fn read_pointer(&self) -> io::Result<Option<String>> {
        let Some(bytes) = disk::read(self.backend.files(), POINTER)? else { return Ok(None) };
        match codec::parse(&bytes, SEED) {
            Ok(frame) if frame.kind == KIND && frame.bytes == bytes.len() => {
                let name = String::from_utf8_lossy(frame.payload).into_owned();
                Ok(number(&name, STORE_PREFIX).map(|_| name))
            }
            Ok(_) => Ok(None),
            Err(error) => {
                tracing::error!(%error, "the CURRENT file is damaged");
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
