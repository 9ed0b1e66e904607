//! P6: a read reflects everything that was acknowledged before it was sent. After an acknowledged
//! release, reads no longer show the holder, and fencing checks reject its token. A fencing check
//! accepts the token of every holder within its local deadline.

use std::collections::BTreeMap;

use oarlock_core::ids::{LeaseId, LockName, Token};
use oarlock_core::outcome::EndReason;

use super::lease_validity::local_validity_ms;
use super::{ClientResponse, Entry, Invariant, Observation};

#[derive(Default)]
struct KnownLease {
    name: Option<LockName>,
    token: Token,
    told_at: u64,
    /// Its grant may have other leases of the session.
    in_session: bool,
    /// The client's local deadline.
    until: u64,
    /// When the client began to release the lease, or an operator force-released it.
    given_up_at: Option<u64>,
    /// When its end was acknowledged.
    ended_at: Option<u64>,
}

#[derive(Default)]
pub(super) struct Reads {
    known: BTreeMap<LeaseId, KnownLease>,
    /// The highest token in any response, by time.
    observed: BTreeMap<u64, Token>,
}

impl Reads {
    /// Whether the end of this token was acknowledged before the read was sent.
    fn had_ended(&self, name: &LockName, token: Token, response: &ClientResponse) -> bool {
        self.known.values().any(|known| {
            known.token == token
                && known.name.as_ref() == Some(name)
                && !known.in_session
                && known.ended_at.is_some_and(|at| at < response.sent_at)
        })
    }

    fn live(
        &self,
        name: &LockName,
        response: &ClientResponse,
    ) -> impl Iterator<Item = &KnownLease> {
        let (asked, responded) = (response.sent_at, response.responded_at);
        let of_lock = move |known: &&KnownLease| known.name.as_ref() == Some(name);
        self.known.values().filter(of_lock).filter(move |known| {
            let given_up = known.given_up_at.is_some_and(|at| at <= responded);
            known.told_at < asked && known.until > responded && !given_up
        })
    }
}

impl Invariant for Reads {
    fn name(&self) -> &'static str {
        "reads"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for ended in entry.ends().filter(|ended| ended.end_reason == EndReason::Forced) {
            let known = self.known.entry(ended.lease_id).or_default();
            known.given_up_at.get_or_insert(entry.at_ms);
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        match &response.what {
            Observation::Granted { grants, first_sent_at, .. } => {
                for grant in grants {
                    let until = match (grant.session_id, grant.ttl_ms) {
                        (None, Some(ttl)) => {
                            first_sent_at + grant.waited_ms + local_validity_ms(ttl)
                        }
                        (Some(_), _) | (None, None) => 0,
                    };
                    let known = self.known.entry(grant.lease_id).or_default();
                    known.name = Some(grant.name.clone());
                    known.token = grant.token;
                    known.in_session = grant.session_id.is_some();
                    known.told_at = response.responded_at;
                    known.until = until;
                    let highest =
                        self.observed.last_key_value().map_or(Token(0), |(_, token)| *token);
                    self.observed.insert(response.responded_at, highest.max(grant.token));
                }
            }
            Observation::Releasing { lease_id } => {
                let known = self.known.entry(*lease_id).or_default();
                known.given_up_at.get_or_insert(response.sent_at);
            }
            Observation::Released { lease_id } | Observation::Gone { lease_id } => {
                let known = self.known.entry(*lease_id).or_default();
                known.given_up_at.get_or_insert(response.sent_at);
                known.ended_at.get_or_insert(response.responded_at);
            }
            Observation::Look(view) => {
                let known = self.observed.range(..response.sent_at).next_back();
                if known.is_some_and(|(_, token)| *token > view.token_ceiling) {
                    return Err(format!("{} showed less than {known:?}", view.name));
                }
                let mut tokens = view.holders.iter().map(|holder| holder.token);
                if let Some(token) =
                    tokens.find(|token| self.had_ended(&view.name, *token, response))
                {
                    return Err(format!("{} showed {} after its end", view.name, token.0));
                }
                let shown = |token| view.holders.iter().any(|holder| holder.token == token);
                if let Some(missed) =
                    self.live(&view.name, response).find(|grant| !shown(grant.token))
                {
                    return Err(format!("{} did not show {}", view.name, missed.token.0));
                }
            }
            Observation::Fence { name, token, held } => {
                if *held && self.had_ended(name, *token, response) {
                    return Err(format!("{name} let {} through after its end", token.0));
                }
                if !held && self.live(name, response).any(|known| known.token == *token) {
                    return Err(format!("{name} kept {} out before its end", token.0));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
