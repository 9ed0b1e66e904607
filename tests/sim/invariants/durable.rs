//! P5: every acknowledged change is in the committed log and stays there. The oracle separately
//! checks that all nodes apply the same entries.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::ids::{LeaseId, Token};

use super::{ClientResponse, Entry, Invariant, Observation};

#[derive(Default)]
pub(super) struct Durable {
    granted: BTreeMap<LeaseId, Token>,
    tokens: BTreeSet<Token>,
    /// Leases that share the grant of their session. No event reports their start or end.
    in_session: BTreeSet<LeaseId>,
    ended: BTreeSet<LeaseId>,
}

impl Invariant for Durable {
    fn name(&self) -> &'static str {
        "durable"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        self.granted.extend(entry.grants().map(|grant| (grant.lease_id, grant.token)));
        self.tokens.extend(entry.grants().map(|grant| grant.token));
        self.ended.extend(entry.ends().map(|ended| ended.lease_id));
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        match &response.what {
            Observation::Granted { grants, label, .. } => {
                for grant in grants {
                    let known = match grant.session_id {
                        Some(_) => self.tokens.contains(&grant.token),
                        None => self.granted.get(&grant.lease_id) == Some(&grant.token),
                    };
                    if grant.session_id.is_some() {
                        self.in_session.insert(grant.lease_id);
                    }
                    if !known {
                        return Err(format!("{label}'s grant {} is not in the log", grant.token.0));
                    }
                }
                Ok(())
            }
            Observation::Renewed { lease_id, .. } if !self.granted.contains_key(lease_id) => {
                Err(format!("{lease_id:?} was renewed and never granted"))
            }
            Observation::Released { lease_id }
                if !self.ended.contains(lease_id) && !self.in_session.contains(lease_id) =>
            {
                Err(format!("the release of {lease_id:?} is not in the log"))
            }
            _ => Ok(()),
        }
    }
}
