//! After an override, the order of builds continues from the override's build: a lower build is
//! rejected, and a higher one is not superseded by the builds from before.
//!
//! No event shows when a lock stores the build of a waiter or of a retry. This invariant therefore
//! tracks a range that contains the stored build, and widens it whenever it cannot be sure.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::{Acquire, Operation};
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName, RequestId};
use oarlock_core::outcome::{Outcome, Rejection};

use super::builds::Build;
use super::{Entry, Invariant, grants_in, overrides};
use crate::fault_coverage::FaultCoverage;

/// The bounds of the build that a lock stores for one pipeline.
#[derive(Debug)]
struct StoredBuild {
    lowest: u64,
    highest: u64,
}

/// A request that has been queued, and whose build the lock may store at any time.
struct Waiter {
    lease_id: LeaseId,
    lock: LockName,
    build: Option<Build>,
    overrides: bool,
}

#[derive(Default)]
pub(super) struct Overrides {
    coverage: FaultCoverage,
    /// The stored builds by lock and pipeline, from their first override on.
    stored: BTreeMap<(LockName, String), StoredBuild>,
    waiters: Vec<Waiter>,
    /// The requests that have been granted or queued.
    accepted: BTreeSet<RequestId>,
}

impl Overrides {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, ..Self::default() }
    }

    fn on_acquire(&mut self, acquire: &Acquire, outcome: &Outcome) -> Result<(), String> {
        // Only a request for one lock can have a build.
        let [claim] = acquire.claims() else { return Ok(()) };
        let (lock, build) = (&claim.name, Build::of(&acquire.metadata));
        let is_retry = acquire.request_id.is_some_and(|id| self.accepted.contains(&id));
        if !matches!(outcome, Outcome::Rejected(_)) {
            self.accepted.extend(acquire.request_id);
        }

        // A duplicate can add an override to a waiter that has a build, so every waiter counts.
        if let Some(lease_id) = queued_lease(outcome) {
            let overrides = overrides(&acquire.metadata);
            self.waiters.push(Waiter { lease_id, lock: lock.clone(), build, overrides });
            return Ok(());
        }

        match (outcome, build) {
            (Outcome::Granted(_), Some(build)) if is_retry => {
                self.widen(lock, Some(&build), build.overrides);
            }
            (Outcome::Granted(_), Some(build)) => self.on_grant(lock, build)?,
            (Outcome::Rejected(Rejection::Superseded { build: newer }), Some(build))
                if !is_retry =>
            {
                self.check_superseded(lock, &build, *newer)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn on_grant(&mut self, lock: &LockName, build: Build) -> Result<(), String> {
        let Build { pipeline, number, overrides } = build;
        let key = (lock.clone(), pipeline);
        if overrides {
            self.stored.insert(key, StoredBuild { lowest: number, highest: number });
            return Ok(());
        }

        let may_be_lowered = self.waiters_of(lock).any(|waiter| waiter.overrides);
        let Some(stored) = self.stored.get_mut(&key) else { return Ok(()) };
        self.coverage.reach("a build granted after an override");
        if number < stored.lowest && !may_be_lowered {
            return Err(format!("build {number} of {key:?} was granted after {stored:?}"));
        }
        stored.lowest = stored.lowest.max(number);
        stored.highest = stored.highest.max(number);
        Ok(())
    }

    fn check_superseded(&self, lock: &LockName, build: &Build, newer: u64) -> Result<(), String> {
        let key = (lock.clone(), build.pipeline.clone());
        let Some(stored) = self.stored.get(&key) else { return Ok(()) };
        let mut waiting_builds = self.waiters_of(lock).filter_map(|waiter| waiter.build.as_ref());
        if newer > stored.highest && !waiting_builds.any(|waiting| waiting.number == newer) {
            return Err(format!("{key:?} has {stored:?}, but rejects a request for build {newer}"));
        }
        Ok(())
    }

    fn waiters_of<'a>(&'a self, lock: &'a LockName) -> impl Iterator<Item = &'a Waiter> {
        self.waiters.iter().filter(move |waiter| waiter.lock == *lock)
    }

    /// Allows for a request that the lock may or may not have stored.
    fn widen(&mut self, lock: &LockName, build: Option<&Build>, overrides: bool) {
        for ((_, pipeline), stored) in self.stored.iter_mut().filter(|((name, _), _)| name == lock)
        {
            if overrides {
                stored.lowest = 0;
            }
            if let Some(build) = build.filter(|build| build.pipeline == *pipeline) {
                stored.highest = stored.highest.max(build.number);
            }
        }
    }

    /// Forgets the requests for a lease that has ended, or whose client has received the grant.
    fn end_wait(&mut self, lease_id: LeaseId) {
        let ended: Vec<_> =
            self.waiters.extract_if(.., |waiter| waiter.lease_id == lease_id).collect();
        for waiter in ended {
            self.widen(&waiter.lock, waiter.build.as_ref(), waiter.overrides);
        }
    }
}

fn queued_lease(outcome: &Outcome) -> Option<LeaseId> {
    match outcome {
        Outcome::Queued(positions) => Some(positions[0].lease_id),
        Outcome::QueuedInBackground(positions) => Some(positions[0].lease_id),
        _ => None,
    }
}

impl Invariant for Overrides {
    fn name(&self) -> &'static str {
        "overrides"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for (_, operation, outcome) in entry.operations() {
            if let Operation::Acquire(acquire) = operation {
                self.on_acquire(acquire, outcome)?;
            }
            for grant in grants_in(outcome) {
                self.end_wait(grant.lease_id);
            }
        }

        // The order of events and commands is unknown, so a wait counts for its whole last entry.
        for event in entry.events {
            match &event.kind {
                EventKind::Granted { grant, is_attached: true, .. } => {
                    self.end_wait(grant.lease_id);
                }
                EventKind::Ended { ended, .. } => self.end_wait(ended.lease_id),
                _ => {}
            }
        }
        Ok(())
    }
}
