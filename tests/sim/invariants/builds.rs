//! No command is granted a lock after a higher build of its pipeline. That holds only while the lock
//! stores its builds, which it does for a whole simulated run.
//!
//! The simulated pipelines use separate ranges of numbers, so a comparison across pipelines is
//! detected. `joins.rs` checks the order of the commands that join a grant.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::Operation;
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LockName, Metadata};
use oarlock_core::outcome::Grant;

use super::{Entry, Invariant, KIND_KEY, noted, noted_in, overrides};
use crate::fault_coverage::FaultCoverage;

/// Metadata keys under which clients store the build of a request, and its pipeline.
pub(crate) const BUILD_KEY: &str = "build";
pub(crate) const PIPELINE_KEY: &str = "pipeline";

/// The highest build of each pipeline on one lock. Builds without a pipeline have the empty name.
pub(super) type HighestBuilds = BTreeMap<String, u64>;

/// The build of a request.
pub(super) struct Build {
    pub(super) pipeline: String,
    pub(super) number: u64,
    pub(super) overrides: bool,
}

impl Build {
    pub(super) fn of(metadata: &Metadata) -> Option<Self> {
        let number = noted_in(metadata, BUILD_KEY)?.parse().ok()?;
        let pipeline = noted_in(metadata, PIPELINE_KEY).unwrap_or_default().to_owned();
        Some(Self { pipeline, number, overrides: overrides(metadata) })
    }

    pub(super) fn record_in(&self, builds: &mut HighestBuilds) {
        let highest = builds.entry(self.pipeline.clone()).or_default();
        *highest = self.number.max(*highest);
    }

    /// Whether the pipeline of this build has a higher one.
    pub(super) fn is_behind(&self, builds: &HighestBuilds) -> bool {
        builds.get(&self.pipeline).is_some_and(|highest| *highest > self.number)
    }
}

/// The locks that a client has requested with an override. An override may lower the build of its
/// lock, and no event shows when it does. From then on, only `overrides.rs` checks the order.
#[derive(Default)]
pub(super) struct OverriddenLocks(BTreeSet<LockName>);

impl OverriddenLocks {
    pub(super) fn record(&mut self, entry: &Entry<'_>) {
        for (_, operation, _) in entry.operations() {
            if let Operation::Acquire(acquire) = operation
                && overrides(&acquire.metadata)
            {
                self.0.extend(acquire.claims().iter().map(|claim| claim.name.clone()));
            }
        }
    }

    pub(super) fn contains(&self, name: &LockName) -> bool {
        self.0.contains(name)
    }
}

#[derive(Default)]
pub(super) struct Builds {
    coverage: FaultCoverage,
    overridden: OverriddenLocks,
    granted: BTreeMap<LockName, HighestBuilds>,
}

impl Builds {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, ..Self::default() }
    }

    fn check_granted(&mut self, grant: &Grant) -> Result<(), String> {
        // A duplicate request can give a kept lease a build that its metadata does not show.
        if noted(grant, KIND_KEY) == Some("kept") {
            return Ok(());
        }
        let Some(build) = Build::of(&grant.metadata) else { return Ok(()) };

        let granted = self.granted.entry(grant.name.clone()).or_default();
        if build.is_behind(granted) {
            if build.overrides {
                self.coverage.reach("an older build granted by an override");
            } else if !self.overridden.contains(&grant.name) {
                return Err(format!("{granted:?} was followed by {grant:?}"));
            }
        }
        if granted.values().any(|highest| *highest > build.number) {
            self.coverage.reach("a build granted after a higher one of another pipeline");
        }
        build.record_in(granted);
        Ok(())
    }
}

impl Invariant for Builds {
    fn name(&self) -> &'static str {
        "builds"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        self.overridden.record(entry);
        for event in entry.events {
            // The build of a disconnected client counts only after it has claimed the grant.
            if let EventKind::Granted { grant, is_attached: true, .. } = &event.kind {
                self.check_granted(grant)?;
            }
        }
        Ok(())
    }
}
