//! P9 (reported as `refusals`): an effect that was rejected on every attempt never happens, before
//! or after the rejection. `expiry.rs` checks that `lease-gone` is not reported too early.

use std::collections::BTreeMap;

use oarlock_core::event::EventKind;
use oarlock_core::outcome::EndReason;

use super::{ClientResponse, Effect, Entry, Invariant, Observation};

#[derive(Default)]
pub(super) struct Rejections {
    /// Reason of the last rejection; `None` once an attempt had another result or an unknown one.
    refused: BTreeMap<Effect, Option<String>>,
    /// When each effect happened.
    happened: BTreeMap<Effect, u64>,
}

impl Invariant for Rejections {
    fn name(&self) -> &'static str {
        "refusals"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for event in entry.events {
            let about = match &event.kind {
                EventKind::Queued { owner, .. } => Effect::Claim(owner.as_str().to_owned()),
                EventKind::Granted { grant, .. } => Effect::Claim(grant.owner.as_str().to_owned()),
                EventKind::Ended { ended, .. } if ended.end_reason == EndReason::Released => {
                    Effect::Release(ended.lease_id)
                }
                EventKind::SessionOpened { session_id } => Effect::Open(*session_id),
                EventKind::Ended { .. }
                | EventKind::SessionEnded { .. }
                | EventKind::Reopened { .. }
                | EventKind::ValueChanged { .. }
                | EventKind::LeaseChanged { .. }
                | EventKind::Published(_) => continue,
            };
            self.happened.entry(about).or_insert(entry.at_ms);
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        for about in &response.about {
            let why = match &response.what {
                Observation::Refused(why) => {
                    Some(format!("{why}, at {} ms", response.responded_at))
                }
                _ => None,
            };
            let known = self.refused.entry(about.clone()).or_insert_with(|| why.clone());
            *known = known.take().and(why);
        }
        Ok(())
    }

    fn rest(&mut self) -> Result<(), String> {
        for (about, why) in &self.refused {
            if let (Some(why), Some(at)) = (why, self.happened.get(about)) {
                return Err(format!("{about:?} was refused ({why}), and happened at {at} ms"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use oarlock_core::command::{Failure, ReportFailure};
    use oarlock_core::ids::{LeaseId, Reason};
    use oarlock_service::rpc::messages::RpcRequest;

    use super::*;

    /// Otherwise a refused release of the second lease would look like its only attempt.
    #[test]
    fn failure_report_is_an_attempt_to_release_each_of_its_leases() {
        let lease_ids = [LeaseId(1), LeaseId(2)];
        let report = ReportFailure {
            lease_ids: lease_ids.to_vec(),
            failure: Failure::Failed,
            reason: Reason::new("exit code 1").expect("the reason is valid"),
            keeps_locks: false,
        };
        let effects = Effect::of(&RpcRequest::Propose(report.into()));
        assert_eq!(effects, lease_ids.map(Effect::Release));
    }
}
