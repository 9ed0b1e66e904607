//! P3: a lease never expires before 99 % of its TTL has passed since its client sent the last
//! acknowledged request. At most one leader lease of an outage counts towards the TTL.
//!
//! The service may report an expiry before it is in the log, so the same bound applies to a
//! `lease-gone` response, unless the lease ended for another reason. `expiry_latency.rs` checks the
//! upper bound.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::ids::{LeaseId, SessionId};

use super::{ClientResponse, Entry, Invariant, Observation};
use crate::node::ELECTION_MAX_MS;

/// Tolerance for the simulation's resolution of one millisecond.
const SLACK_MS: u64 = 3;

/// A TTL, and the moment from which it counts.
#[derive(Clone, Copy)]
struct TtlGuarantee {
    from_ms: u64,
    ttl_ms: u64,
}

#[derive(Default)]
pub(super) struct Expiry {
    leases: BTreeMap<LeaseId, TtlGuarantee>,
    sessions: BTreeMap<SessionId, TtlGuarantee>,
    of_session: BTreeMap<LeaseId, SessionId>,
    outages: Vec<(u64, u64)>,
    /// Leases whose end is in the log.
    ended: BTreeSet<LeaseId>,
}

impl Expiry {
    /// Upper bound of the simulated time that the lease clock may have counted in this interval.
    fn counted(&self, from: u64, upto: u64) -> u64 {
        let lost = self.outages.iter().map(|(begin, end)| {
            // At the start of an outage the last leader lease may still count, but nothing after
            // it.
            let begin = begin + ELECTION_MAX_MS + 10;
            (*end).min(upto).saturating_sub(begin.max(from))
        });
        (upto - from).saturating_sub(lost.sum())
    }

    fn check(&self, what: &str, promise: TtlGuarantee, at_ms: u64) -> Result<(), String> {
        let counted = self.counted(promise.from_ms, at_ms);
        if counted + SLACK_MS < promise.ttl_ms * 99 / 100 {
            return Err(format!(
                "{what} ended after {counted} of {} ms, kept at {} ms",
                promise.ttl_ms, promise.from_ms
            ));
        }
        Ok(())
    }
}

impl Invariant for Expiry {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        // A lease clock that counts too much does harm only if a lease is about to expire.
        let lease_ms = entry.commands.last().map_or(0, |(at, _)| at.0 / 1_000);
        let counted = self.counted(0, entry.at_ms);
        if lease_ms * 99 / 100 > counted + SLACK_MS {
            return Err(format!(
                "the lease clock shows {lease_ms} ms after {counted} ms with a quorum"
            ));
        }

        self.ended.extend(entry.ends().map(|ended| ended.lease_id));
        for ended in entry.expiries() {
            let session = self.of_session.get(&ended.lease_id);
            let promise = session.and_then(|id| self.sessions.get(id));
            if let Some(promise) = promise.or_else(|| self.leases.get(&ended.lease_id)) {
                self.check(&format!("{:?}", ended.lease_id), *promise, entry.at_ms)?;
            }
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        let from_ms = response.sent_at;
        match &response.what {
            Observation::Granted { grants, first_sent_at, .. } => {
                for grant in grants {
                    if let Some(session) = grant.session_id {
                        self.of_session.insert(grant.lease_id, session);
                    } else if let Some(ttl_ms) = grant.ttl_ms {
                        // The wait is measured in lease time, whose clock may run fast.
                        let from_ms = first_sent_at + grant.waited_ms * 99 / 100;
                        let promise = TtlGuarantee { from_ms, ttl_ms };
                        self.leases.entry(grant.lease_id).or_insert(promise);
                    }
                }
            }
            // No event reports the end of a lease that shares the grant of its session.
            Observation::Gone { lease_id }
                if !self.ended.contains(lease_id) && !self.of_session.contains_key(lease_id) =>
            {
                if let Some(promise) = self.leases.get(lease_id) {
                    let what = format!("{lease_id:?}, which its client was told,");
                    return self.check(&what, *promise, response.responded_at);
                }
            }
            Observation::Renewed { lease_id, ttl_ms } => {
                let renewed = TtlGuarantee { from_ms, ttl_ms: *ttl_ms };
                let promise = self.leases.entry(*lease_id).or_insert(renewed);
                promise.from_ms = promise.from_ms.max(from_ms);
            }
            Observation::Session { session_id, ttl_ms } => {
                let kept = TtlGuarantee { from_ms, ttl_ms: *ttl_ms };
                let promise = self.sessions.entry(*session_id).or_insert(kept);
                promise.from_ms = promise.from_ms.max(from_ms);
            }
            _ => {}
        }
        Ok(())
    }

    fn outage(&mut self, from_ms: u64, upto_ms: u64) {
        match self.outages.last_mut() {
            Some((begin, end)) if *begin == from_ms => *end = upto_ms,
            Some(_) | None => self.outages.push((from_ms, upto_ms)),
        }
    }
}
