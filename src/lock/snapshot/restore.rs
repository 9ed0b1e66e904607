//! Adjusts a state that was restored from a backup, and is therefore missing all later changes.

use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::lease::{Lease, LeaseState};
use crate::types::command::RecordPrecondition;
use crate::types::command::named::{HolderId, NewHolderTtl};
use crate::types::ids::{LeaseId, RecordKey, RecordValue, Revision, SessionId, Token};
use crate::types::limits::TOKENS_AFTER_RESTORE_MIN;

impl Machine {
    /// Returns the leader's wall clock at the latest grant that is still held or in the history, in
    /// milliseconds since 1970. Grants are compared by token rather than by time, so a clock that
    /// was wrong at an earlier grant does not matter.
    pub fn latest_grant_wall_ms(&self) -> Option<u64> {
        let held = self.table.leases.iter().filter_map(|(_, lease)| match &lease.state {
            LeaseState::Held(held) => Some((held.token, held.since_wall_ms)),
            LeaseState::Waiting(_) => None,
        });
        let history = self.history.ring.kept.iter().flatten();
        let ended = history.map(|grant| (grant.token, grant.granted_wall_ms));
        held.chain(ended).max().map(|(_, wall_ms)| wall_ms)
    }

    /// Makes a restored state safe to use, whatever happened after the backup was taken:
    ///
    /// - Tokens continue above those of the backup and above `floor`. The caller chooses a floor
    ///   above every token that was granted after the backup (P2).
    /// - Revisions jump as far as the tokens, so that a watcher of the old cluster sees a gap.
    /// - Every claimed grant, session and named holder gets its full TTL again, because the client
    ///   may have renewed it after the backup (P3).
    /// - System records are deleted, because they describe the old cluster's nodes. Credentials and
    ///   scheduled freezes are kept.
    ///
    /// Returns the new token ceiling. Returns `None` and changes nothing if too few tokens would
    /// remain.
    pub fn restored(&mut self, floor: Token) -> Option<Token> {
        let Token(ceiling) = self.token_last.max(floor);
        if self.limits.token_max.saturating_sub(ceiling) < TOKENS_AFTER_RESTORE_MIN {
            return None;
        }
        let jump = ceiling.saturating_sub(self.token_last.0);
        self.token_last = Token(ceiling);
        self.revision = Revision(self.revision.0.saturating_add(jump));
        self.records.forget(&mut self.dirty);
        let claimed = |lease: &Lease| match &lease.state {
            LeaseState::Held(held) => held.claim_until.is_none(),
            LeaseState::Waiting(_) => false,
        };
        let held = self.table.leases.iter().filter(|(_, lease)| claimed(lease));
        let leases: Vec<LeaseId> = held.map(|(id, _)| id).collect();
        let sessions: Vec<SessionId> = self.sessions.open.keys().copied().collect();
        // Their grants are claimed, so a renewal succeeds and emits no event.
        let mut ctx = ApplyContext::new(self.level, 0);
        for lease_id in leases {
            let _ = self.renew(lease_id, &mut ctx);
        }
        for session_id in sessions {
            self.extend_session(session_id);
        }
        let holders: Vec<HolderId> = self.table.named.keys().cloned().collect();
        for id in &holders {
            self.extend_holder(id, NewHolderTtl::Keep);
        }
        // No lease began or ended.
        self.pending_holders.clear();
        Some(self.token_last)
    }

    /// Writes or deletes a record of a restored state, before its cluster starts.
    pub fn amend_record(&mut self, key: &RecordKey, value: Option<&RecordValue>) {
        // Fails only for a new record in a full table. The restore has just deleted the records of
        // the old members, which leaves room.
        let limit = self.limits.records_max;
        let _ = self.records.put(key, value, RecordPrecondition::Anything, limit, &mut self.dirty);
    }
}
