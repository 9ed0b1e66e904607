//! While a freeze is in force, no lock that it covers is granted to a new client. The simulated clients pass none, so
//! only a lock that changes hands without a gap goes on.

use oarlock_core::event::EventKind;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::EndReason;

use super::freezes::Freezes;
use super::{Entry, Invariant};
use crate::evidence::Evidence;

pub(super) struct Frozen {
    evidence: Evidence,
    freezes: Freezes,
}

impl Frozen {
    pub(super) fn new(evidence: Evidence) -> Self {
        Self { evidence, freezes: Freezes::default() }
    }
}

impl Invariant for Frozen {
    fn name(&self) -> &'static str {
        "frozen"
    }

    fn judges_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let mut goes_on: Option<&LockName> = None;
        for event in entry.events {
            let before = goes_on.take();
            if self.freezes.note(&event.kind) {
                self.evidence.reach("a freeze");
                continue;
            }
            match &event.kind {
                EventKind::Granted { grant, .. }
                    if self.freezes.cover(&grant.name) && before != Some(&grant.name) =>
                {
                    return Err(format!("{} is frozen, and granted: {grant:?}", grant.name));
                }
                EventKind::Ended { ended, .. } => {
                    let is_replaced =
                        matches!(ended.how, EndReason::HandedOver | EndReason::Overwritten);
                    goes_on = is_replaced.then_some(&ended.name);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
