//! Lease validity (reported as `belief`): two clients never hold conflicting grants within their
//! local deadlines.
//!
//! A client computes its deadline from when it sent the request: the wait plus the TTL, minus 1 %
//! and 50 ms. The invariant also holds across a force-release, unless the operator skips the rest
//! of the lease or clears the resulting lock-delay early.

use std::collections::BTreeMap;

use oarlock_core::command::Mode;
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::outcome::Outcome;

use super::{ClientResponse, Entry, FORCED_GENTLY, Invariant, Observation};
use crate::log_oracle::exclusion::compatible;

/// The client's safety margin.
const MARGIN_MS: u64 = 50;

struct Trust {
    label: String,
    name: LockName,
    mode: Mode,
    from: u64,
    /// The local deadline, or the time at which the client began to release the lease.
    until: u64,
}

#[derive(Default)]
pub(super) struct LeaseValidity {
    trusted: BTreeMap<LeaseId, Trust>,
    /// The time of each force-release that did not wait for the lease to expire.
    taken: BTreeMap<LeaseId, u64>,
    /// Force-released leases whose locks stay unavailable until the lease would have expired.
    closing: BTreeMap<LeaseId, LockName>,
}

pub(crate) fn local_validity_ms(ttl_ms: u64) -> u64 {
    (ttl_ms * 99 / 100).saturating_sub(MARGIN_MS)
}

impl LeaseValidity {
    fn take(&mut self, lease_id: LeaseId, at_ms: u64) {
        self.taken.insert(lease_id, at_ms);
        if let Some(trust) = self.trusted.get_mut(&lease_id) {
            trust.until = trust.until.min(at_ms);
        }
    }

    fn overlaps(&self, lease: LeaseId) -> Result<(), String> {
        let Some(new) = self.trusted.get(&lease) else { return Ok(()) };
        for (id, other) in &self.trusted {
            let at_once = other.from.max(new.from) < other.until.min(new.until);
            if *id != lease
                && other.name == new.name
                && at_once
                && !compatible(&[other.mode, new.mode])
            {
                return Err(format!(
                    "{} trusts in {} from {} to {} ms, {} from {} to {} ms",
                    new.label, new.name, new.from, new.until, other.label, other.from, other.until
                ));
            }
        }
        Ok(())
    }
}

impl Invariant for LeaseValidity {
    fn name(&self) -> &'static str {
        "belief"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let forced = |outcome: &Outcome| matches!(outcome, Outcome::ForceReleased(_));
        let has_force = entry.outcomes.iter().any(forced);
        for event in entry.events {
            match &event.kind {
                EventKind::Ended { ended, reason: Some(reason), .. } => {
                    if reason.as_str() == FORCED_GENTLY {
                        self.closing.insert(ended.lease_id, ended.name.clone());
                    } else {
                        self.take(ended.lease_id, entry.at_ms);
                    }
                }
                EventKind::Reopened { name } if has_force => {
                    let opened = self.closing.extract_if(.., |_, closed| closed == name);
                    let opened: Vec<LeaseId> = opened.map(|(lease_id, _)| lease_id).collect();
                    for lease_id in opened {
                        self.take(lease_id, entry.at_ms);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        match &response.what {
            Observation::Granted { label, first_sent_at, repeats, grants } => {
                for grant in grants.iter().filter(|grant| grant.session_id.is_none()) {
                    let Some(ttl_ms) = grant.ttl_ms else { continue };
                    let until = first_sent_at + grant.waited_ms + local_validity_ms(ttl_ms);
                    let taken = self.taken.contains_key(&grant.lease_id);
                    if *repeats || taken || response.responded_at >= until {
                        continue;
                    }
                    let trust = Trust {
                        label: label.clone(),
                        name: grant.name.clone(),
                        mode: grant.mode,
                        from: response.responded_at,
                        until,
                    };
                    self.trusted.insert(grant.lease_id, trust);
                    self.overlaps(grant.lease_id)?;
                }
                let horizon = response.responded_at.saturating_sub(60_000);
                self.trusted.retain(|_, trust| trust.until > horizon);
                Ok(())
            }
            Observation::Renewed { lease_id, ttl_ms } => {
                if let Some(trust) = self.trusted.get_mut(lease_id)
                    && trust.until > response.responded_at
                {
                    trust.until = trust.until.max(response.sent_at + local_validity_ms(*ttl_ms));
                }
                self.overlaps(*lease_id)
            }
            Observation::Releasing { lease_id } | Observation::Gone { lease_id } => {
                if let Some(trust) = self.trusted.get_mut(lease_id) {
                    trust.until = trust.until.min(response.sent_at);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
