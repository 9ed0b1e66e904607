//! The build numbers of a lock, and an index by which an inspection avoids scanning its pipelines.
//!
//! A client that sends a new pipeline with each build can give one lock 100,000 of them. The index
//! is not stored: it is rebuilt as the rows are loaded.

use alloc::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::types::ids::Pipeline;
use crate::types::time::LeaseTime;

/// The numbers of one pipeline on one lock: the latest granted build and the waiting ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LockBuilds {
    pub(crate) newest: Option<LatestBuild>,
    /// The build number and ticket of each waiting request that has one.
    pub(crate) waiting: BTreeSet<(u64, u64)>,
}

/// The latest build number of a pipeline that was granted a lock. Persisted as a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestBuild {
    pub(crate) build: u64,
    /// The end of its retention.
    pub(crate) retained_until: LeaseTime,
}

/// The granted and the waiting builds of a lock, with at most one entry of each for a pipeline.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BuildIndex {
    /// The end of each granted build's retention, which is later for a later grant.
    granted: BTreeSet<(LeaseTime, Option<Pipeline>)>,
    /// Each pipeline's highest waiting build, if that is newer than its granted one.
    waiting: BTreeSet<(u64, Option<Pipeline>)>,
}

impl BuildIndex {
    pub(crate) const EMPTY: Self = Self { granted: BTreeSet::new(), waiting: BTreeSet::new() };

    pub(crate) fn insert(&mut self, pipeline: Option<&Pipeline>, builds: &LockBuilds) {
        if let Some(granted) = builds.newest {
            self.granted.insert((granted.retained_until, pipeline.cloned()));
        }
        if let Some(waiting) = newer_waiting_build(builds) {
            self.waiting.insert((waiting, pipeline.cloned()));
        }
    }

    pub(crate) fn remove(&mut self, pipeline: Option<&Pipeline>, builds: &LockBuilds) {
        if let Some(granted) = builds.newest {
            self.granted.remove(&(granted.retained_until, pipeline.cloned()));
        }
        if let Some(waiting) = newer_waiting_build(builds) {
            self.waiting.remove(&(waiting, pipeline.cloned()));
        }
    }

    /// Returns the pipeline whose build was granted last. That is also `None` for a build without a
    /// pipeline.
    pub(crate) fn last_granted_pipeline(&self) -> Option<&Pipeline> {
        self.granted.last()?.1.as_ref()
    }

    /// Returns the highest waiting build that is newer than the last grant of its pipeline.
    pub(crate) fn highest_waiting_build(&self) -> Option<u64> {
        self.waiting.last().map(|(build, _)| *build)
    }
}

fn newer_waiting_build(builds: &LockBuilds) -> Option<u64> {
    let &(waiting, _ticket) = builds.waiting.last()?;
    let granted = builds.newest.map_or(0, |latest| latest.build);
    (waiting > granted).then_some(waiting)
}
