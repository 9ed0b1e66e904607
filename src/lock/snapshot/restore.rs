//! Adjusts a state that was restored from a backup, and is therefore missing all later changes.

use alloc::vec::Vec;

use crate::machine::{ApplyContext, Machine};
use crate::state::lease::{Lease, LeaseState};
use crate::types::command::RecordPrecondition;
use crate::types::command::named::{HolderId, NewHolderTtl};
use crate::types::ids::{LeaseId, RecordKey, RecordValue, Revision, SessionId, Token};
use crate::types::limits::{TOKEN_JUMP, TOKENS_AFTER_RESTORE_MIN};

/// Tokens that the wall clock reserves per millisecond: about a million per second, far more than a
/// cluster can grant. Tokens stay below 2^53 until the year 2200.
const TOKENS_PER_MS: u64 = 1 << 10;

/// A wall clock before 2020 has never been set.
const WALL_MS_MIN: u64 = 1_577_836_800_000;

/// Returns the token above which a restored cluster continues. `known` is the highest token known
/// at the time of the restore.
///
/// A backup does not record that it was restored before, so a fixed jump would give two restores
/// the same tokens. The wall clock orders them instead: it advances faster than any cluster grants
/// tokens, so each restore starts above everything that was granted before it. Nothing is added to
/// the clock, or a chain of restores would run ahead of it and overlap with the next restore of an
/// old backup. The fixed jump remains for a clock that is unset or behind the known tokens.
fn token_floor(known: Token, wall_ms: u64) -> Option<u64> {
    let by_clock = wall_ms.checked_mul(TOKENS_PER_MS)?;
    if wall_ms >= WALL_MS_MIN && by_clock > known.0 {
        return Some(by_clock);
    }
    known.0.checked_add(TOKEN_JUMP)
}

impl Machine {
    /// Calls [`Self::restored_at`] without a wall clock.
    pub fn restored(&mut self, above: Token) -> Option<Token> {
        self.restored_at(above, 0)
    }

    /// Makes a restored state safe to use, whatever happened after the backup was taken:
    ///
    /// - Tokens continue above those of the backup, above `above`, and above those of any earlier
    ///   restore (P2). `wall_ms` is the time of the restore in milliseconds since 1970.
    /// - Revisions jump as far as the tokens, so that a watcher of the old cluster sees a gap.
    /// - Every claimed grant, session and named holder gets its full TTL again, because the client
    ///   may have renewed it after the backup (P3).
    /// - System records are deleted, because they describe the old cluster's nodes. Credentials and
    ///   scheduled freezes are kept.
    ///
    /// Returns the new token ceiling. Returns `None` and changes nothing if too few tokens would
    /// remain.
    pub fn restored_at(&mut self, above: Token, wall_ms: u64) -> Option<Token> {
        let ceiling = token_floor(self.token_last.max(above), wall_ms)?;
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
