//! P2: fencing tokens increase as clients observe them. A request that is sent after another one's
//! response gets a higher token.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::ids::{LeaseId, Token};

use super::{ClientResponse, Entry, Invariant, Observation};

#[derive(Default)]
pub(super) struct Tokens {
    issued: BTreeSet<Token>,
    leases: BTreeMap<LeaseId, Token>,
    /// The highest token in any response, by time.
    observed: BTreeMap<u64, Token>,
}

impl Invariant for Tokens {
    fn name(&self) -> &'static str {
        "tokens"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for grant in entry.grants() {
            self.leases.insert(grant.lease_id, grant.token);
            self.issued.insert(grant.token);
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        let Observation::Granted { label, first_sent_at, grants, .. } = &response.what else {
            return Ok(());
        };
        let before = self.observed.range(..*first_sent_at).next_back().map(|(_, token)| *token);
        for grant in grants {
            let known = self.leases.get(&grant.lease_id);
            // A session that acquires a lock again gets another lease on its grant. No event
            // reports that lease.
            let shares = grant.session_id.is_some() && self.issued.contains(&grant.token);
            let again = known.is_none() && shares;
            if known != Some(&grant.token) && !again {
                return Err(format!("{label} was told {grant:?}, the log has {known:?}"));
            }
            if before.is_some_and(|before| grant.token <= before) && !again {
                return Err(format!("{label} got {} though {before:?} was told", grant.token.0));
            }
            let highest = self.observed.last_key_value().map_or(Token(0), |(_, token)| *token);
            self.observed.insert(response.responded_at, highest.max(grant.token));
        }
        Ok(())
    }
}
