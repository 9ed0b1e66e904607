//! Deduplicates operations by name (P7).
//!
//! If the leader commits a release by name and then fails, the client has to retry. By then the
//! next job may have acquired a lock under the same name, and a second release would end it. The
//! deduplication table therefore records the request id with the result. It is keyed by lease ids,
//! and these requests create no lease, so the request id serves as both.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::dedup::holder_fingerprint;
use crate::state::tombstone::{HolderResult, Tombstone, TombstoneKind, TombstoneRef};
use crate::types::command::named::{HolderAction, HolderRequest, NewHolderTtl, RenewHolder};
use crate::types::ids::{LeaseId, Subject};
use crate::types::limits::RELEASED_REMEMBERED_MAX;
use crate::types::outcome::{CommandResult, Outcome, Rejection};

impl Machine {
    pub(crate) fn holder_request(
        &mut self,
        request: &HolderRequest,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let request_id = Some(request.request_id);
        let id = LeaseId(request.request_id.0);
        let fingerprint = holder_fingerprint(&request.action);
        if let Some(first) = self.find_original(request_id, Subject::Lease(id), fingerprint)? {
            return self.respond_to_retry(&request.action, first);
        }
        let outcome = match &request.action {
            HolderAction::Renew(renew) => self.renew_holder(renew)?,
            HolderAction::Release(release) => self.release_holder(release, ctx),
            HolderAction::ReleaseAbandoned(release) => self.release_abandoned(release, ctx),
        };
        // A full table must not prevent a release. The request then has no protection against a
        // retry, like one without an id.
        if self.check_dedup_capacity(request_id).is_ok() {
            let (ended, running) = match &outcome {
                Outcome::HolderReleased { ended, running } => {
                    (ended.iter().take(RELEASED_REMEMBERED_MAX).cloned().collect(), *running)
                }
                _ => (Vec::new(), 0),
            };
            let result = HolderResult { id, applied_at: self.clock, ended, running };
            let end = TombstoneKind::Holder(Box::new(result));
            let tombstone = Tombstone { request_id, fingerprint, end };
            self.dedup.insert_tombstone(tombstone, &self.limits, &mut self.dirty);
        }
        Ok(outcome)
    }

    fn respond_to_retry(&mut self, action: &HolderAction, first: Subject) -> CommandResult {
        if let HolderAction::Renew(renew) = action {
            // A later request may have set another TTL, which the retry must not undo.
            return self.renew_holder(&RenewHolder { ttl: NewHolderTtl::Keep, ..renew.clone() });
        }
        match self.dedup.tombstone(first).map(TombstoneRef::end) {
            Some(TombstoneKind::Holder(result)) => {
                Ok(Outcome::HolderReleased { ended: result.ended, running: result.running })
            }
            Some(_) | None => Err(Rejection::RequestIdReused),
        }
    }
}
