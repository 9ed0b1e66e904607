//! The rules for commands that work under a holder's lock:
//!
//! - A command with an inherited name shares the grant of another command only if that encloses it.
//! - No command starts during the lock-delay of a lost one, or with an older build than its
//!   pipeline has run, unless an override has lowered the build.
//! - Two commands never get the same lock of a pool.
//!
//! The event of a join does not describe its lease. So this records the state of the lock at the
//! first event of each lease, and checks it when an outcome shows the lease's metadata.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::event::{EventKind, NoticeKind};
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::outcome::{EndReason, Grant};

use super::builds::{Build, HighestBuilds, OverriddenLocks};
use super::{DELAY_KEY, Entry, Invariant, KIND_KEY, NAMED, grants_in, is_of_holders, noted};
use crate::fault_coverage::FaultCoverage;

/// A lock that is never held persistently, and that only commands with an inherited name request.
pub(crate) const JOB_LOCK: &str = "job";
/// Locks that are only requested as a pool.
pub(crate) const POOL: [&str; 2] = ["phone-1", "phone-2"];

/// The metadata key for the token of the enclosing command.
pub(crate) const ENCLOSING_KEY: &str = "enclosing";

pub(super) fn is_inherited(grant: &Grant) -> bool {
    noted(grant, KIND_KEY) == Some("inherited")
}

fn number(grant: &Grant, key: &str) -> Option<u64> {
    noted(grant, key)?.parse().ok()
}

/// The state of a lock when a lease began to hold it.
struct Admission {
    is_join: bool,
    in_lock_delay: bool,
    newest_builds: HighestBuilds,
}

#[derive(Default)]
pub(super) struct Joins {
    coverage: FaultCoverage,
    admissions: BTreeMap<LeaseId, Admission>,
    /// The leases that have had a second event, which for a command is its end.
    ended: BTreeSet<LeaseId>,
    /// The commands that have received their lease and still hold it.
    running: BTreeMap<LeaseId, Grant>,
    in_lock_delay: BTreeSet<LockName>,
    newest_builds: BTreeMap<LockName, HighestBuilds>,
    overridden: OverriddenLocks,
}

impl Joins {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, ..Self::default() }
    }

    fn admit(&mut self, lease_id: LeaseId, name: &LockName, is_join: bool) {
        let in_lock_delay = self.in_lock_delay.contains(name);
        let newest_builds = self.newest_builds.get(name).cloned().unwrap_or_default();
        self.admissions.insert(lease_id, Admission { is_join, in_lock_delay, newest_builds });
    }

    fn end(&mut self, lease_id: LeaseId, has_expired: bool) {
        self.ended.insert(lease_id);
        if let Some(grant) = self.running.remove(&lease_id)
            && has_expired
            && number(&grant, DELAY_KEY).is_some()
        {
            self.coverage.reach("a command of a holder lost with a lock-delay");
            self.in_lock_delay.insert(grant.name);
        }
    }

    fn received(&mut self, grant: &Grant) -> Result<(), String> {
        let Some(kind) = noted(grant, KIND_KEY) else { return Ok(()) };
        let build = Build::of(&grant.metadata);
        if let Some(build) = &build {
            build.record_in(self.newest_builds.entry(grant.name.clone()).or_default());
        }
        if kind == "kept" {
            return Ok(());
        }
        let admission =
            self.admissions.get(&grant.lease_id).ok_or(format!("no event: {grant:?}"))?;
        if admission.in_lock_delay {
            return Err(format!("a command started during a lock-delay: {grant:?}"));
        }
        let is_behind = build.is_some_and(|build| build.is_behind(&admission.newest_builds));
        if is_behind && !self.overridden.contains(&grant.name) {
            return Err(format!("builds {:?} were followed by {grant:?}", admission.newest_builds));
        }
        let lock = grant.name.as_str().trim_start_matches(NAMED);
        if lock == JOB_LOCK && admission.is_join {
            self.coverage.reach("a nested command that joined the enclosing one");
            if number(grant, ENCLOSING_KEY) != Some(grant.token.0) {
                return Err(format!("a command joined a parallel one: {grant:?}"));
            }
        }
        if self.ended.contains(&grant.lease_id) {
            return Ok(());
        }
        self.running.insert(grant.lease_id, grant.clone());
        let users = self.running.values().filter(|other| other.name == grant.name).count();
        if POOL.contains(&lock) && users > 1 {
            return Err(format!("two commands use one lock of a pool: {grant:?}"));
        }
        Ok(())
    }
}

impl Invariant for Joins {
    fn name(&self) -> &'static str {
        "joins"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        self.overridden.record(entry);
        for event in entry.events.iter().filter(|event| is_of_holders(event)) {
            match &event.kind {
                // A take-over with `now` is granted first, and clears the lock-delay afterwards.
                EventKind::Granted { grant, was_queued: false, .. }
                    if entry.reopens(&grant.name) =>
                {
                    self.in_lock_delay.remove(&grant.name);
                    self.admit(grant.lease_id, &grant.name, false);
                }
                EventKind::Granted { grant, .. } => self.admit(grant.lease_id, &grant.name, false),
                EventKind::LeaseChanged { lease_id, notice, .. }
                    if self.admissions.contains_key(lease_id) =>
                {
                    let kind = notice.as_ref().map(|notice| notice.kind);
                    self.end(*lease_id, kind == Some(NoticeKind::CommandExpired));
                }
                EventKind::LeaseChanged { lease_id, name, .. } => self.admit(*lease_id, name, true),
                EventKind::Ended { ended, .. } => {
                    self.end(ended.lease_id, ended.end_reason == EndReason::Expired);
                }
                EventKind::Reopened { name } => drop(self.in_lock_delay.remove(name)),
                _ => {}
            }
        }
        entry.outcomes.iter().flat_map(grants_in).try_for_each(|grant| self.received(grant))
    }
}
