//! Deduplicates operations by name (P7).
//!
//! If the leader commits a release by name and then fails, the client has to retry. By then the
//! next job may have acquired a lock under the same name, and a second release would end it. The
//! deduplication table therefore records the request id with the result. It is keyed by lease ids,
//! and these requests create no lease, so the request id serves as both.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::command::named::{HolderAction, HolderRequest, NewHolderTtl, RenewHolder};
use crate::ids::{LeaseId, Subject};
use crate::limits::RELEASED_REMEMBERED_MAX;
use crate::machine::{ApplyStep, Machine};
use crate::outcome::{Outcome, Rejection, Ruling};
use crate::requests::{Answer, HolderResult, RememberedEnd, holder_fingerprint};

impl Machine {
    pub(crate) fn holder_request(
        &mut self,
        request: &HolderRequest,
        step: &mut ApplyStep,
    ) -> Ruling {
        let request_id = Some(request.request_id);
        let id = LeaseId(request.request_id.0);
        let fingerprint = holder_fingerprint(&request.action);
        if let Some(first) = self.made_before(request_id, Subject::Lease(id), fingerprint)? {
            return self.respond_to_retry(&request.action, first);
        }
        let outcome = match &request.action {
            HolderAction::Renew(renew) => self.renew_holder(renew)?,
            HolderAction::Release(release) => self.release_holder(release, step),
            HolderAction::ReleaseAbandoned(release) => self.release_abandoned(release, step),
        };
        // A full table must not prevent a release. The request then has no protection against
        // a retry, like one without an id.
        if self.may_remember(request_id).is_ok() {
            let (ended, running) = match &outcome {
                Outcome::HolderReleased { ended, running } => {
                    (ended.iter().take(RELEASED_REMEMBERED_MAX).cloned().collect(), *running)
                }
                _ => (Vec::new(), 0),
            };
            let result = HolderResult { id, applied_at: self.clock, ended, running };
            let end = RememberedEnd::Holder(Box::new(result));
            self.memory.begin(request_id, Subject::Lease(id));
            let answer = Answer { request_id, fingerprint, end };
            self.memory.remember(answer, &self.limits, &mut self.changes);
        }
        Ok(outcome)
    }

    fn respond_to_retry(&mut self, action: &HolderAction, first: Subject) -> Ruling {
        if let HolderAction::Renew(renew) = action {
            // A later request may have set another TTL, which the retry must not undo.
            return self.renew_holder(&RenewHolder { ttl: NewHolderTtl::Keep, ..renew.clone() });
        }
        match self.memory.answer(first).map(|answer| &answer.end) {
            Some(RememberedEnd::Holder(result)) => {
                Ok(Outcome::HolderReleased { ended: result.ended.clone(), running: result.running })
            }
            Some(_) | None => Err(Rejection::RequestIdReused),
        }
    }
}
