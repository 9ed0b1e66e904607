//! Continues from a backup instead of the log. The backup lacks all changes that came after it.

use alloc::vec::Vec;

use crate::command::Expected;
use crate::command::named::{HolderId, NewHolderTtl};
use crate::ids::{LeaseId, RecordKey, RecordValue, Revision, SessionId, Token};
use crate::lease::{Lease, LeaseState};
use crate::limits::{TOKEN_JUMP, TOKENS_AFTER_RESTORE_MIN};
use crate::machine::{ApplyStep, Machine};

/// Tokens that the wall clock reserves per millisecond: about a million per second, far more than a
/// cluster can grant. Tokens stay below 2^53 until the year 2200.
const TOKENS_PER_MS: u64 = 1 << 10;

/// A wall clock before 2020 has never been set.
const WALL_MS_MIN: u64 = 1_577_836_800_000;

/// Returns the token above which a restored cluster continues. `known` is the highest token of which
/// the restore knows.
///
/// A backup does not show that it was restored before, so a fixed jump would give two restores the
/// same tokens. The wall clock orders them instead: it advances faster than any cluster grants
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

    /// Prepares the state of a backup for use, whatever happened since the backup:
    ///
    /// - Tokens continue above those of the backup, above `above`, and above those of any earlier
    ///   restore (P2). `wall_ms` is the time of the restore in milliseconds since 1970.
    /// - Revisions jump as far as the tokens, so that a watcher of the old cluster sees a gap.
    /// - Every claimed grant, every session and every named holder gets its whole TTL again, because the client may
    ///   have renewed it after the backup (P3).
    /// - The records of the old cluster are deleted, because they describe other nodes. Credentials and plans stay.
    ///
    /// Returns the new token ceiling. Returns `None` and changes nothing if the cluster would have too
    /// few tokens left.
    pub fn restored_at(&mut self, above: Token, wall_ms: u64) -> Option<Token> {
        let ceiling = token_floor(self.token_last.max(above), wall_ms)?;
        if self.limits.token_max.saturating_sub(ceiling) < TOKENS_AFTER_RESTORE_MIN {
            return None;
        }
        let jump = ceiling.saturating_sub(self.token_last.0);
        self.token_last = Token(ceiling);
        self.revision = Revision(self.revision.0.saturating_add(jump));
        self.records.forget(&mut self.changes);
        let claimed = |lease: &Lease| match &lease.state {
            LeaseState::Held(held) => held.claim_until.is_none(),
            LeaseState::Waiting(_) => false,
        };
        let held = self.table.leases.iter().filter(|(_, lease)| claimed(lease));
        let leases: Vec<LeaseId> = held.map(|(id, _)| id).collect();
        let sessions: Vec<SessionId> = self.sessions.open.keys().copied().collect();
        // Their grants are claimed, so a renewal succeeds and emits no event.
        let mut step = ApplyStep::new(self.level, 0);
        for lease_id in leases {
            let _ = self.renew(lease_id, &mut step);
        }
        for session_id in sessions {
            self.extend_session(session_id);
        }
        let holders: Vec<HolderId> = self.table.named.keys().cloned().collect();
        for id in &holders {
            self.extend_holder(id, NewHolderTtl::Keep);
        }
        // No lease began or ended.
        self.untended.clear();
        Some(self.token_last)
    }

    /// Writes or deletes a record of a restored state, before its cluster starts.
    pub fn amend_record(&mut self, key: &RecordKey, value: Option<&RecordValue>) {
        // Fails only for a new record in a full table. The restore has just deleted the records of
        // the old members, which leaves room.
        let limit = self.limits.records_max;
        let _ = self.records.put(key, value, Expected::Anything, limit, &mut self.changes);
    }
}
