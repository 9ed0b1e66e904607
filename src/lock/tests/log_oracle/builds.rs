//! P8: a build is superseded only by a higher one of the same lock and pipeline. A request that
//! overrides is never superseded.

use std::ops::RangeInclusive;

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::Operation;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{EndReason, LeaseEnd, Outcome, Rejection};

use super::LogOracle;

impl LogOracle {
    /// Records the build of an acquire, and checks its rejection.
    pub(super) fn check_build(
        &mut self,
        operation: &Operation,
        outcome: &Outcome,
    ) -> Result<(), String> {
        let Operation::Acquire(acquire) = operation else { return Ok(()) };
        let Some(claim) = acquire.claims().first() else { return Ok(()) };
        let options = acquire.options().cloned().unwrap_or_default();
        if let Some(build) = options.build {
            self.builds.insert((claim.name.clone(), options.pipeline.clone(), build));
        }

        let Outcome::Rejected(Rejection::Superseded { build }) = outcome else { return Ok(()) };
        self.check_superseded(&claim.name, &options, *build..=*build)
    }

    pub(super) fn check_ended_waiter(&mut self, ended: &LeaseEnd) -> Result<(), String> {
        if ended.end_reason != EndReason::Superseded {
            return Ok(());
        }
        // The event does not name the newer build.
        let request = self.requests.get(&ended.lease_id).cloned().unwrap_or_default();
        self.check_superseded(&ended.name, &request.options, 0..=u64::MAX)
    }

    /// Checks that one of the builds in `newer` may supersede a request with these options.
    fn check_superseded(
        &mut self,
        lock: &LockName,
        options: &AcquireOptions,
        newer: RangeInclusive<u64>,
    ) -> Result<(), String> {
        self.reached.push("a build superseded");
        if let Some(FreezeBypass::All(_)) = options.bypass.as_deref() {
            return Err(format!("builds: {options:?} overrides, and was superseded on {lock}"));
        }

        let key = |build: &u64| (lock.clone(), options.pipeline.clone(), *build);
        let highest = self.builds.range(key(newer.start())..=key(newer.end())).next_back();
        match (options.build, highest) {
            (Some(build), Some((.., highest))) if *highest > build => Ok(()),
            _ => Err(format!("builds: {options:?} was superseded on {lock}, by {highest:?}")),
        }
    }
}
