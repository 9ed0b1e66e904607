//! Deduplicates operations by name (P7).
//!
//! If the leader commits a release by name and then fails, the client has to retry. By then the
//! next job may have acquired a lock under the same name, and a second release would end it. The
//! deduplication table therefore records the request id with the result.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::tombstone::{
    HolderResult, RequestEffect, Tombstone, TombstoneKind, TombstoneRef,
};
use crate::types::command::named::{NewHolderTtl, ReleaseHolder, RenewHolder};
use crate::types::ids::{RequestId, Subject};
use crate::types::limits::RELEASED_REMEMBERED_MAX;
use crate::types::outcome::{CommandResult, Outcome, Rejection};

impl Machine {
    /// Renews a named holder. A retry with the same request id does not set the TTL again.
    pub(crate) fn renew_holder_once(&mut self, renew: &RenewHolder) -> CommandResult {
        let Some(request_id) = renew.request_id else { return self.renew_holder(renew) };
        let fingerprint = renew.fingerprint();

        // A later request may have set another TTL, which the retry must not undo.
        if self.find_original_by_name(request_id, fingerprint)?.is_some() {
            return self.renew_holder(&RenewHolder { ttl: NewHolderTtl::Keep, ..renew.clone() });
        }

        let outcome = self.renew_holder(renew)?;
        self.record_holder_result(request_id, fingerprint, &outcome);
        Ok(outcome)
    }

    /// Releases the leases of a named holder. A retry with the same request id ends nothing, and
    /// returns the result of the original.
    pub(crate) fn release_holder_once(
        &mut self,
        release: &ReleaseHolder,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let fingerprint = release.fingerprint();
        if let Some(request_id) = release.request_id
            && let Some(original) = self.find_original_by_name(request_id, fingerprint)?
        {
            return self.result_of_release(original);
        }

        // Abandoned leases are those that a cancelled request has left without a client.
        let outcome = if release.only_abandoned {
            self.release_abandoned(release, ctx)
        } else {
            self.release_holder(release, ctx)
        };
        // If the dedup table is full, nothing is recorded: that must not prevent a release.
        if let Some(request_id) = release.request_id {
            self.record_holder_result(request_id, fingerprint, &outcome);
        }
        Ok(outcome)
    }

    /// Returns the effect of an earlier request with this id, or `None` for a new request. Rejects
    /// an id that belongs to a different request or to a lease.
    pub(crate) fn find_original_by_name(
        &self,
        request_id: RequestId,
        fingerprint: u64,
    ) -> Result<Option<RequestEffect>, Rejection> {
        let original = self.by_request(Some(request_id));
        let is_reused = match original {
            Some(original) => self.fingerprint_of(original) != Some(fingerprint),
            None => self.is_lease_id(request_id),
        };
        if is_reused { Err(Rejection::RequestIdReused) } else { Ok(original) }
    }

    /// Stores the result of an operation by name for its retries.
    pub(crate) fn record_holder_result(
        &mut self,
        request_id: RequestId,
        fingerprint: u64,
        outcome: &Outcome,
    ) {
        // A full table must not prevent a release. The request then has no protection against a
        // retry, like one without an id.
        if self.is_dedup_full() {
            return;
        }

        // The retry of a release lists the ended leases again, up to a limit that bounds the entry.
        // It also repeats `running_count`, the number of ended leases under which a command may
        // still be running. The retry of a renewal only needs to be recognized.
        let (ended, running_count) = match outcome {
            Outcome::HolderReleased { ended, running_count } => {
                (ended.iter().take(RELEASED_REMEMBERED_MAX).cloned().collect(), *running_count)
            }
            _ => (Vec::new(), 0),
        };
        let result = HolderResult { request_id, applied_at: self.now(), ended, running_count };
        let end = TombstoneKind::Holder(Box::new(result));
        let tombstone = Tombstone { request_id: Some(request_id), fingerprint, end };
        self.store_tombstone(tombstone);
    }

    /// Whether a live or ended lease has an id with the same bits as this request id.
    ///
    /// At level 7, lease ids and the request ids of operations by name share one namespace, and the
    /// second use of a value is rejected. A client can cause that with the id of its own lease, so
    /// every member must apply the rule. Release 0.3.0 also refuses to load a state that breaks it.
    pub(crate) fn is_lease_id(&self, request_id: RequestId) -> bool {
        let key = request_id.search_key();
        self.leases().search(key).is_some() || self.dedup().has_ended_lease(key)
    }

    /// Returns the fingerprint of an earlier request, unless that request opened a session.
    fn fingerprint_of(&self, original: RequestEffect) -> Option<u64> {
        match original {
            RequestEffect::Created(Subject::Session(_)) => return None,
            RequestEffect::Created(Subject::Lease(lease_id)) => {
                if let Some(lease) = self.leases().get(&lease_id) {
                    return Some(lease.fingerprint);
                }
            }
            RequestEffect::HolderResult(_) => {}
        }
        self.dedup().tombstone_of(original).map(TombstoneRef::fingerprint)
    }

    /// Returns the stored result of an earlier release by name.
    pub(crate) fn result_of_release(&self, original: RequestEffect) -> CommandResult {
        match self.dedup().tombstone_of(original).map(TombstoneRef::end) {
            Some(TombstoneKind::Holder(result)) => {
                let HolderResult { ended, running_count, .. } = *result;
                Ok(Outcome::HolderReleased { ended, running_count })
            }
            // The fingerprints of two different kinds of request have collided.
            Some(_) | None => Err(Rejection::RequestIdReused),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::command::named::HolderId;
    use crate::types::command::{Command, Entry, LEVEL};
    use crate::types::ids::HolderName;
    use crate::types::time::LeaseTime;

    fn release_by_name(request_id: RequestId) -> (LeaseTime, Command) {
        let holder =
            HolderId { identity: None, name: HolderName::new("run").expect("the name is valid") };
        let request_id = Some(request_id);
        let release = ReleaseHolder { holder, lock: None, only_abandoned: false, request_id };
        (LeaseTime(1), release.into())
    }

    #[test]
    fn colliding_request_ids_add_no_work_to_tombstone_lookups() {
        // The hash combines the two halves of an id with XOR, so all of these have the same hash.
        let request_ids = || (1..=1_000).map(|half| RequestId(half << 64 | half));
        let commands = request_ids().map(release_by_name).collect();
        let mut machine = Machine::new();
        machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
        let restarted = Machine::from_rows(machine.rows()).expect("the rows are valid");

        for machine in [machine, restarted] {
            assert!(request_ids().all(|request_id| machine.is_duplicate_request(request_id)));
            let comparisons: usize = request_ids()
                .map(|request_id| machine.dedup().candidates(request_id.search_key()).count())
                .sum();
            assert_eq!(comparisons, 0);
            machine.check().expect("every invariant holds");
        }
    }
}
