//! A lease that was kept after a failure has no deadline, and keeps its token. It ends only by a
//! release with its id or by the name of its lock, by force, or by a hand-over. Its TTL, its maximum
//! hold time and the release of its named holder do not end it.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::Operation;
use oarlock_core::ids::{LeaseId, RequestId, Token};
use oarlock_core::outcome::{FailedLease, Grant, Outcome};

use super::LogOracle;

impl LogOracle {
    /// Checks, after the events of an entry, that every lease that is still kept holds its lock.
    pub(super) fn check_kept(&self) -> Result<(), String> {
        for kept in self.kept.grants() {
            if kept.deadline.is_some() {
                return Err(format!("kept: a kept lease has a deadline: {kept:?}"));
            }
            // The lease of a named holder may have joined the grant of another lease.
            let is_held = self.held.get(&kept.token).is_some_and(|held| {
                held.grant.lease_id == kept.lease_id
                    || (held.request.is_named && held.grant.name == kept.name)
            });
            if !is_held {
                return Err(format!("kept: a kept grant has ended without a release: {kept:?}"));
            }
        }
        Ok(())
    }
}

/// The leases that must be kept, according to the commands and their outcomes.
#[derive(Default)]
pub(crate) struct KeptLeases {
    grants: BTreeMap<LeaseId, Grant>,
    /// The grants that each release by name has listed. Its retry lists them again, and must not
    /// end a lease that was kept in between.
    released_by_name: BTreeSet<(RequestId, Option<Token>)>,
}

impl KeptLeases {
    /// Records a command. If it has ended a kept lease, returns how.
    pub(crate) fn record(
        &mut self,
        operation: &Operation,
        outcome: &Outcome,
    ) -> Option<&'static str> {
        let count_before = self.grants.len();
        let how = match (operation, outcome) {
            (_, Outcome::FailureReported(results)) => {
                for result in results {
                    if let FailedLease::Kept(grant) = result {
                        self.grants.insert(grant.lease_id, Grant::clone(grant));
                    }
                }
                return None;
            }
            (Operation::Release { lease_id }, Outcome::Released(_)) => {
                self.grants.remove(lease_id);
                "a kept lock released by its id"
            }
            (Operation::HandOver(hand_over), Outcome::Granted(_)) => {
                self.grants.remove(&hand_over.lease_id);
                "a kept lock handed over"
            }
            (Operation::ReleaseKept(release), Outcome::HolderReleased { ended, .. }) => {
                for end in ended {
                    if self.released_by_name.insert((release.request_id, end.token)) {
                        self.grants.retain(|_, grant| Some(grant.token) != end.token);
                    }
                }
                "a kept lock released by its name"
            }
            (_, Outcome::ForceReleased(ended)) => {
                self.grants
                    .retain(|_, grant| ended.iter().all(|end| end.token != Some(grant.token)));
                "a kept lock released by force"
            }
            _ => return None,
        };
        (self.grants.len() < count_before).then_some(how)
    }

    pub(crate) fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.values()
    }
}
