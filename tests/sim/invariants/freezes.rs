//! Tracks the active freezes from events, for use by other invariants.

use std::collections::BTreeMap;

use oarlock_core::event::EventKind;
use oarlock_core::ids::{LockName, Token};

#[derive(Default)]
pub(super) struct Freezes(BTreeMap<Token, String>);

impl Freezes {
    /// Records the start or end of a freeze. Returns true for a start.
    pub(super) fn note(&mut self, event: &EventKind) -> bool {
        match event {
            EventKind::Granted { grant, .. } => {
                let covered = grant.name.frozen();
                covered.map(|covered| self.0.insert(grant.token, covered.to_owned()));
                covered.is_some()
            }
            EventKind::Ended { ended, .. } => {
                ended.token.map(|token| self.0.remove(&token));
                false
            }
            _ => false,
        }
    }

    pub(super) fn cover(&self, name: &LockName) -> bool {
        let name = name.as_str();
        self.0
            .values()
            .any(|frozen| name == frozen || (frozen.ends_with('/') && name.starts_with(frozen)))
    }
}
