//! An acknowledged force-release has ended the grants or the waiter that it lists, and no later
//! request of their clients revives them.

use std::collections::BTreeMap;

use oarlock_core::ids::{LeaseId, LockName, Token};
use oarlock_core::outcome::{EndReason, LeaseEnd};

use super::{ClientResponse, Entry, Invariant, Observation};
use crate::fault_coverage::FaultCoverage;

pub(super) struct Forced {
    coverage: FaultCoverage,
    leases: BTreeMap<LeaseId, u64>,
    tokens: BTreeMap<(LockName, Token), u64>,
}

impl Forced {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, leases: BTreeMap::new(), tokens: BTreeMap::new() }
    }
}

impl Invariant for Forced {
    fn name(&self) -> &'static str {
        "forced"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for ended in entry.ends().filter(|ended| ended.end_reason == EndReason::Forced) {
            self.leases.insert(ended.lease_id, entry.at_ms);
            if let Some(token) = ended.token {
                self.coverage.reach("a lock forced");
                self.tokens.insert((ended.name.clone(), token), entry.at_ms);
            } else {
                self.coverage.reach("a waiter removed");
            }
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        // Whether the force-release happened before the client sent its request.
        let before = |at: Option<&u64>| at.is_some_and(|at| *at < response.sent_at);
        match &response.what {
            Observation::Forced { ended } => {
                let is_in_log = |ended: &&LeaseEnd| match ended.token {
                    Some(token) => self.tokens.contains_key(&(ended.name.clone(), token)),
                    None => self.leases.contains_key(&ended.lease_id),
                };
                let missing = ended.iter().find(|ended| !is_in_log(ended));
                missing.map_or(Ok(()), |ended| Err(format!("{ended:?} is not in the log")))
            }
            Observation::Granted { grants, .. }
                if grants.iter().any(|grant| before(self.leases.get(&grant.lease_id))) =>
            {
                Err(format!("{grants:?} was granted after it was forced"))
            }
            Observation::Renewed { lease_id, .. } if before(self.leases.get(lease_id)) => {
                Err(format!("{lease_id:?} was renewed after it was forced"))
            }
            Observation::Fence { name, token, held: true }
                if before(self.tokens.get(&(name.clone(), *token))) =>
            {
                Err(format!("{name} let {} through after it was forced", token.0))
            }
            Observation::Written { name, value }
                if before(self.tokens.get(&(name.clone(), value.token))) =>
            {
                Err(format!("{name} took a value of {} after it was forced", value.token.0))
            }
            _ => Ok(()),
        }
    }
}
