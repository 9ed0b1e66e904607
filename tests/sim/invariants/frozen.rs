//! While a freeze is active, no lock that it covers is granted to a new client. The exceptions are
//! an override, a hand-over and an overwrite.

use oarlock_core::event::EventKind;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::EndReason;

use super::freezes::Freezes;
use super::{Entry, Invariant, overrides};
use crate::fault_coverage::FaultCoverage;

pub(super) struct Frozen {
    coverage: FaultCoverage,
    freezes: Freezes,
}

impl Frozen {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, freezes: Freezes::default() }
    }
}

impl Invariant for Frozen {
    fn name(&self) -> &'static str {
        "frozen"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let mut goes_on: Option<&LockName> = None;
        for event in entry.events {
            let before = goes_on.take();
            if self.freezes.note(&event.kind) {
                self.coverage.reach("a freeze");
                continue;
            }
            match &event.kind {
                EventKind::Granted { grant, .. }
                    if self.freezes.cover(&grant.name) && before != Some(&grant.name) =>
                {
                    if !overrides(&grant.metadata) {
                        return Err(format!("{} is frozen, and granted: {grant:?}", grant.name));
                    }
                    self.coverage.reach("a freeze overridden");
                }
                EventKind::Ended { ended, .. } => {
                    let is_replaced =
                        matches!(ended.end_reason, EndReason::HandedOver | EndReason::Overwritten);
                    goes_on = is_replaced.then_some(&ended.name);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
