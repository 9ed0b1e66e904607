//! P7 (reported as `once`): a request id takes effect once. Each label belongs to one request, so a
//! label is granted each lock at most once, and all responses for it contain the same grants.

use std::collections::BTreeMap;

use oarlock_core::ids::{LeaseId, LockName, Token};

use super::{ClientResponse, Entry, Invariant, Observation};

#[derive(Default)]
pub(super) struct Dedup {
    granted: BTreeMap<(String, LockName), Token>,
    observed: BTreeMap<String, Vec<(LeaseId, Token)>>,
}

impl Invariant for Dedup {
    fn name(&self) -> &'static str {
        "once"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for grant in entry.grants() {
            let claim = (grant.owner.as_str().to_owned(), grant.name.clone());
            if let Some(first) = self.granted.insert(claim.clone(), grant.token) {
                return Err(format!("{claim:?} has {} and {}", first.0, grant.token.0));
            }
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        let Observation::Granted { label, grants, .. } = &response.what else { return Ok(()) };
        let now: Vec<_> = grants.iter().map(|grant| (grant.lease_id, grant.token)).collect();
        match self.observed.insert(label.clone(), now.clone()) {
            Some(first) if first != now => Err(format!("{label} was told {first:?}, then {now:?}")),
            Some(_) | None => Ok(()),
        }
    }
}
