//! P7 (reported as `once`): a request id takes effect once. Each label belongs to one request, so a
//! label is granted each lock at most once, and all responses for it contain the same grants.
//! The requests of `users` have no label, and are identified by their request id in the log.
//!
//! The guarantee ends with the retention of the id. A node that was paused for longer can still
//! forward its copy of the request, which then counts as a new one.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::Operation;
use oarlock_core::ids::{LeaseId, LockName, RequestId, Token};
use oarlock_core::outcome::Grant;
use oarlock_core::time::LeaseTime;

use super::{ClientResponse, Entry, Invariant, LABEL_KEY, Observation, noted};

/// Lease time for which P7 promises to retain a request id after its lease has ended.
pub(super) const RETENTION_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Dedup {
    request_ids: BTreeMap<LeaseId, RequestId>,
    granted: BTreeMap<(String, LockName), Token>,
    ended_at: BTreeMap<(LockName, Token), LeaseTime>,
    observed: BTreeMap<String, Vec<(LeaseId, Token)>>,
    /// The requests that were granted again after their retention. A client may report the
    /// responses with both grants only afterwards.
    regranted: BTreeSet<String>,
}

impl Dedup {
    /// Returns the label or the id of the request for a grant, if it has either.
    fn request_of(&self, grant: &Grant) -> Option<String> {
        let request_id = || self.request_ids.get(&grant.lease_id).map(|id| format!("{id:?}"));
        noted(grant, LABEL_KEY).map(str::to_owned).or_else(request_id)
    }
}

impl Invariant for Dedup {
    fn name(&self) -> &'static str {
        "once"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for (_, operation, _) in entry.operations() {
            if let Operation::Acquire(acquire) = operation
                && let Some(request_id) = acquire.request_id
            {
                let lease_ids = acquire.claims().iter().map(|claim| claim.lease_id);
                self.request_ids.extend(lease_ids.map(|lease_id| (lease_id, request_id)));
            }
        }
        for ended in entry.ends() {
            if let Some(token) = ended.token {
                self.ended_at.insert((ended.name.clone(), token), ended.ended_at);
            }
        }
        for grant in entry.grants() {
            let Some(request) = self.request_of(grant) else { continue };
            let claim = (request, grant.name.clone());
            let Some(first) = self.granted.insert(claim.clone(), grant.token) else { continue };
            let ended_at = self.ended_at.get(&(grant.name.clone(), first));
            let is_kept = ended_at.is_none_or(|at| grant.granted_at < at.plus_ms(RETENTION_MS));
            if is_kept {
                return Err(format!("{claim:?} has {} and {}", first.0, grant.token.0));
            }
            self.regranted.insert(claim.0);
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        let Observation::Granted { label, grants, .. } = &response.what else { return Ok(()) };
        if self.regranted.contains(label) {
            return Ok(());
        }
        let now: Vec<_> = grants.iter().map(|grant| (grant.lease_id, grant.token)).collect();
        match self.observed.insert(label.clone(), now.clone()) {
            Some(first) if first != now => Err(format!("{label} was told {first:?}, then {now:?}")),
            Some(_) | None => Ok(()),
        }
    }
}
