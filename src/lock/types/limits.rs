//! All limits of the state machine. Changing one changes the outcome of commands, so it requires a
//! new feature level: all replicas must make the same decisions.

/// Longest lock name, in bytes of UTF-8.
pub const NAME_BYTES_MAX: usize = 512;
/// Longest owner text, in bytes of UTF-8.
pub const OWNER_BYTES_MAX: usize = 256;
/// Longest reason of a force release, in bytes of UTF-8.
pub const REASON_BYTES_MAX: usize = 1024;
/// Longest name of a pipeline, in bytes of UTF-8.
pub const PIPELINE_BYTES_MAX: usize = 256;
/// Keys and values of one metadata object together, in bytes.
pub const METADATA_BYTES_MAX: usize = 4096;
/// Shortest TTL: below it, one slow disk write could cost a lease.
pub const TTL_MS_MIN: u64 = 100;
/// Longest TTL, one day. A client that needs more must explicitly request no expiry.
pub const TTL_MS_MAX: u64 = 86_400_000;
/// Longest TTL of a named holder, 366 days.
pub const HOLDER_TTL_MS_MAX: u64 = 366 * 86_400_000;
/// TTL of a named holder whose client sets none, 15 minutes. It has to cover the time between two
/// jobs of a pipeline.
pub const HOLDER_TTL_MS_DEFAULT: u64 = 900_000;
/// How long after the last use of its name a holder may still be working under a persistent lease,
/// one hour. A take-over does not wait for the rest of a longer TTL, which only covers idle time.
pub const HOLDER_ACTIVE_MS: u64 = 3_600_000;
/// Leases of enclosing commands that one request may name.
pub const ENCLOSING_LEASES_MAX: usize = 256;
/// Locks that the response to a retried release by name lists. The deduplication table stores them.
pub const RELEASED_REMEMBERED_MAX: usize = 64;
/// Longest wait in a queue below level 7, one hour.
pub const WAIT_MS_MAX: u64 = 3_600_000;
/// Longest wait in a queue, ten years.
pub const LONG_WAIT_MS_MAX: u64 = 3_660 * 86_400_000;
/// Longest period of a scheduled job. Nine tenths of it fit into [`MIN_HOLD_MS_MAX`].
pub const PERIOD_MS_MAX: u64 = MIN_HOLD_MS_MAX / 9 * 10;
/// Longest grace period of a disconnected waiter, five minutes.
pub const GRACE_MS_MAX: u64 = 300_000;
/// The default grace period, long enough for a failover and the client's retry.
pub const GRACE_MS_DEFAULT: u64 = 5_000;
/// Longest grace period of a waiter that has closed its connection. A client that is still running
/// has no failover to wait for, and reconnects in this time.
pub const GRACE_MS_AFTER_CLOSE_MAX: u64 = 3_000;
/// Waiters of one lock.
pub const QUEUE_LENGTH_MAX: usize = 100_000;
/// Shared holders of one lock.
pub const HOLDERS_MAX: usize = 100_000;
/// A page of a listing ends with the lock at which its strings reach this many bytes.
pub const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Permits of one lock.
pub const PERMITS_MAX: u32 = 100_000;
/// Longest lock-delay, one hour.
pub const LOCK_DELAY_MS_MAX: u64 = 3_600_000;
/// Lower bound for a maximum hold time.
pub const MAX_HOLD_MS_MIN: u64 = 1_000;
/// Upper bound for a maximum hold time, 366 days.
pub const MAX_HOLD_MS_MAX: u64 = 366 * 86_400_000;
/// Upper bound for a minimum hold time, 366 days.
pub const MIN_HOLD_MS_MAX: u64 = 366 * 86_400_000;
/// Upper bound for a minimum hold time below level 6, one day.
pub const MIN_HOLD_MS_MAX_BELOW_LEVEL_6: u64 = 86_400_000;
/// Highest priority of a request.
pub const PRIORITY_MAX: u8 = 9;
/// Exceptions of one freeze.
pub const EXCEPTIONS_MAX: usize = 16;
/// Freezes in the cluster. The leader reserves some of this capacity for operators and scheduled
/// freezes.
pub const FREEZES_MAX: usize = 1_800;
/// Freezes of the whole cluster at level 6.
pub const FREEZES_MAX_AT_LEVEL_6: usize = 1_200;
/// Freezes of the whole cluster below level 6.
pub const FREEZES_MAX_BELOW_LEVEL_6: usize = 1_000;
/// Requests with a build number of one pipeline that may wait for one lock. A newer build supersedes
/// all of them in one command.
pub const BUILDS_WAITING_MAX: usize = 256;
/// Locks that one search for the next waiter may check while it skips blocked waiters. Beyond this,
/// the remaining waiters wait until some blocked ones leave or the freeze ends. A higher limit
/// increases the worst-case latency.
pub const PASSED_OVER_MAX: usize = 512;
/// Claims of waiting multi-lock requests that a new freeze re-evaluates immediately. If there are
/// more, the work is left to `Advance`.
pub const CLAIMS_PASSED_AT_ONCE_MAX: usize = 256;
/// Distinctly frozen prefixes for which one transaction may bypass freezes. It is blocked at any
/// others.
pub const EDGES_PASSED_MAX: usize = 16;
/// How long a lock stores its latest granted build number, in lease time: seven days.
pub const BUILD_RETENTION_MS: u64 = 7 * 86_400_000;
/// Stored build numbers in the cluster, one for each lock and pipeline. Beyond this, the account with
/// the most numbers loses its oldest.
pub const BUILDS_MAX: usize = 100_000;
/// Locks that one `Advance` scans for waiters after a freeze has ended.
pub const THAWED_PER_ADVANCE_MAX: usize = 1_024;
/// Longest value of a lock, in bytes of UTF-8.
pub const VALUE_BYTES_MAX: usize = 4096;
/// Locks that carry a value, of the whole cluster.
pub const VALUES_MAX: usize = 100_000;
/// Longest payload with which a lock is held, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
/// All payloads of the cluster together, in bytes.
pub const TOTAL_PAYLOAD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Longest TTL of a lock that is held with a payload, ten years.
pub const PAYLOAD_TTL_MS_MAX: u64 = 10 * 365 * 86_400_000;
/// Locks that one `Txn` may change.
pub const STEPS_PER_TRANSACT_MAX: usize = 64;
/// Locks that one transaction may change from level 5 on. This allows an atomic update of a pool of
/// 100 slots with one key each.
pub const STEPS_PER_TRANSACT_MAX_AT_LEVEL_5: usize = 256;
/// Messages that one `Txn` may send.
pub const MESSAGES_PER_TRANSACT_MAX: usize = 8;
/// Bytes of payloads that one `Txn` may carry, including the payloads that it expects. A larger
/// command would delay the commands behind it.
pub const TRANSACT_BYTES_MAX: usize = 1024 * 1024;
/// System records with this key prefix survive a restore from a backup.
pub const KEPT_RECORDS: &str = "keep/";
/// The key prefix of credentials, which also survive a restore. All other records describe the old
/// cluster.
pub const CREDENTIAL_RECORDS: &str = "auth/";
/// Record changes that are retained for incremental readers. A reader that is further behind must
/// reload all records.
pub(crate) const RECORD_CHANGES_MAX: usize = 256;
/// Longest key of a system record, in bytes of UTF-8.
pub const RECORD_KEY_BYTES_MAX: usize = 128;
/// Longest record of the cluster itself, in bytes.
pub const RECORD_BYTES_MAX: usize = 4096;
/// System records.
pub const RECORDS_MAX: usize = 10_000;
/// Ended grants in the history ring. Beyond this, the oldest are evicted.
pub const HISTORY_MAX: usize = 65_536;
/// Bytes of the grants in the history ring, since level 8. This suffices for [`HISTORY_MAX`] grants
/// with about 400 bytes of text each.
pub const HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Bytes of the last runs in the history archive, since level 9. This suffices for about 120,000
/// locks with short names and no metadata. With their indexes, they need about 55 MiB of memory.
pub const ARCHIVED_BYTES_MAX: usize = 42 * 1024 * 1024;
/// Archived locks that have more grants than their last runs. Below level 9, all archived locks.
pub const DETAILED_LOCKS_MAX: usize = 1_024;
/// Archived grants per lock. They are stored in one row.
pub const ARCHIVED_PER_LOCK_MAX: usize = 16;
/// Bytes of the archived grants of one lock, since level 8. The last runs always stay.
pub const ARCHIVED_BYTES_PER_LOCK_MAX: usize = 16 * 1024;
/// Bytes of the waits that ended without a grant, since level 10. This suffices for about 12,000
/// locks with one wait each.
pub const WAITS_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Ended waits per lock. They are stored in one row.
pub const WAITS_PER_LOCK_MAX: usize = 32;
/// Bytes of the ended waits of one lock. This suffices for three waits of the largest size.
pub const WAITS_BYTES_PER_LOCK_MAX: usize = 64 * 1024;
/// Locks in one multi-lock request.
pub const LOCKS_PER_ACQUIRE_MAX: usize = 64;
/// The limit of one deadlock search, applied both to visited holders and waiters and to the leases
/// of reached sessions. Beyond it, the request is queued. A higher limit increases the worst-case
/// latency.
pub const DEADLOCK_SEARCH_MAX: usize = 10_000;
/// The limit of one deadlock search from level 5 on, about two milliseconds of work.
pub const DEADLOCK_SEARCH_MAX_AT_LEVEL_5: usize = 1_000;
/// Held and waiting leases in the cluster, plus closed locks, each of which counts in place of the
/// lease that was lost.
pub const LEASES_MAX: usize = 10_000_000;
/// Open sessions and named holders of the whole cluster.
pub const SESSIONS_MAX: usize = 1_000_000;
/// Leases of one session or named holder, which end together.
pub const LEASES_PER_SESSION_MAX: usize = 1_000;
/// Leases that one `Advance` may expire. This is about a millisecond of work on every node, during
/// which other commands wait. A session or a multi-lock request ends atomically, so a single one
/// may exceed the limit.
pub const EXPIRIES_PER_ADVANCE_MAX: usize = 64;
/// Leases that may expire before any other command. If many leases expire together, a client's
/// command is delayed by only a few of them, and `Advance` expires the rest.
pub const EXPIRIES_PER_COMMAND_MAX: usize = 8;
/// Waiters that one `Advance` may grant, about a millisecond of work. Each lock of a multi-lock
/// request counts, even if the request cannot be granted yet. A single request may exceed the
/// limit.
pub const GRANTS_PER_ADVANCE_MAX: usize = 128;
/// Waiters that any other command may grant; the rest are deferred to the next `Advance`. A log
/// entry can have thousands of commands, so a higher limit would delay other clients.
pub const GRANTS_PER_COMMAND_MAX: usize = 8;
/// Ending this many leases of a session uses up one grant of the command's budget. Ending a lease
/// is cheaper than granting one, but a session may have a thousand.
pub const ENDS_PER_GRANT: usize = 8;
/// Leases that one force release of all holders may end. The leases of one grant end together, so a
/// single grant may exceed the limit.
pub const FORCED_PER_COMMAND_MAX: usize = 256;
/// Waiters that one `DetachAll` may detach. A new leader proposes the command until none is left.
pub const DETACHED_PER_COMMAND_MAX: usize = 1_024;
/// Values that an account may store per lock of its quota. Values outlive their grants, so a client
/// that acquires locks one after another needs more values than locks.
pub const VALUES_PER_QUOTA_LOCK: usize = 10;
/// Request ids in the deduplication table, of live objects and of tombstones. Beyond this, new
/// request ids are rejected.
pub const REQUEST_IDS_MAX: usize = 8_000_000;
/// Request ids in the deduplication table below level 7.
pub const REQUEST_IDS_MAX_BELOW_LEVEL_7: usize = 2_000_000;
/// The minimum retention of a tombstone with a request id, in lease time.
pub const TOMBSTONE_RETENTION_MS: u64 = 60_000;
/// Tombstones without a request id. They let a late renewal report how its lease ended.
pub const TOMBSTONES_WITHOUT_REQUEST_ID_MAX: usize = 131_072;
/// Tokens stay below 2^53 so that every JSON reader keeps them exact.
pub const TOKEN_MAX: u64 = (1 << 53) - 1;
/// The minimum number of tokens that must remain after a restore, one eighth of all. This keeps a
/// mistyped token from producing a cluster that soon cannot grant locks.
pub const TOKENS_AFTER_RESTORE_MIN: u64 = 1 << 50;
/// Tokens that the wall clock reserves per millisecond for a new or restored cluster: about a million
/// per second, far more than a cluster can grant. Tokens stay below 2^53 until the year 2200.
pub const TOKENS_PER_MS: u64 = 1 << 10;
/// Commands in one log entry; a batch beyond it waits for the next entry.
pub const COMMANDS_PER_ENTRY_MAX: usize = 4_096;
/// Tombstones or history entries per row. A larger chunk makes each write larger, and a smaller one
/// needs more rows.
pub const TOMBSTONES_PER_CHUNK: usize = 128;
/// Chunks of tombstones that one advance of the clock may evict; far more than it can fill.
pub const CHUNKS_EVICTED_PER_ADVANCE_MAX: usize = 16;
/// Chunks that one `Advance` may evict from level 5 on, about a millisecond of work. The leader
/// proposes further `Advance` commands for the rest.
pub const CHUNKS_EVICTED_MAX_AT_LEVEL_5: usize = 4;

/// The limits of a state machine. They equal the constants in this module, except in tests that
/// could not reach those. They are not part of the replicated state, so all replicas must be built
/// with the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field has the name of its constant")]
pub struct Limits {
    pub queue_length_max: usize,
    pub holders_max: usize,
    pub leases_max: usize,
    pub sessions_max: usize,
    pub leases_per_session_max: usize,
    pub values_max: usize,
    pub total_payload_bytes_max: usize,
    pub records_max: usize,
    pub history_max: usize,
    pub history_bytes_max: usize,
    pub archived_bytes_max: usize,
    pub detailed_locks_max: usize,
    pub archived_per_lock_max: usize,
    pub waits_bytes_max: usize,
    pub waits_per_lock_max: usize,
    pub deadlock_search_max: usize,
    pub expiries_per_advance_max: usize,
    pub expiries_per_command_max: usize,
    pub grants_per_advance_max: usize,
    pub grants_per_command_max: usize,
    pub ends_per_grant: usize,
    pub freezes_max: usize,
    pub builds_waiting_max: usize,
    pub builds_max: usize,
    pub build_retention_ms: u64,
    pub thawed_per_advance_max: usize,
    pub forced_per_command_max: usize,
    pub detached_per_command_max: usize,
    pub request_ids_max: usize,
    pub request_ids_max_below_level_7: usize,
    pub tombstone_retention_ms: u64,
    pub tombstones_without_request_id_max: usize,
    pub tombstones_per_chunk: usize,
    pub chunks_evicted_per_advance_max: usize,
    pub token_max: u64,
}

impl Default for Limits {
    /// Returns the limits that the constants of this module define.
    fn default() -> Self {
        Self {
            queue_length_max: QUEUE_LENGTH_MAX,
            holders_max: HOLDERS_MAX,
            leases_max: LEASES_MAX,
            sessions_max: SESSIONS_MAX,
            leases_per_session_max: LEASES_PER_SESSION_MAX,
            values_max: VALUES_MAX,
            total_payload_bytes_max: TOTAL_PAYLOAD_BYTES_MAX,
            records_max: RECORDS_MAX,
            history_max: HISTORY_MAX,
            history_bytes_max: HISTORY_BYTES_MAX,
            archived_bytes_max: ARCHIVED_BYTES_MAX,
            detailed_locks_max: DETAILED_LOCKS_MAX,
            archived_per_lock_max: ARCHIVED_PER_LOCK_MAX,
            waits_bytes_max: WAITS_BYTES_MAX,
            waits_per_lock_max: WAITS_PER_LOCK_MAX,
            deadlock_search_max: DEADLOCK_SEARCH_MAX,
            expiries_per_advance_max: EXPIRIES_PER_ADVANCE_MAX,
            expiries_per_command_max: EXPIRIES_PER_COMMAND_MAX,
            grants_per_advance_max: GRANTS_PER_ADVANCE_MAX,
            grants_per_command_max: GRANTS_PER_COMMAND_MAX,
            ends_per_grant: ENDS_PER_GRANT,
            freezes_max: FREEZES_MAX,
            builds_waiting_max: BUILDS_WAITING_MAX,
            builds_max: BUILDS_MAX,
            build_retention_ms: BUILD_RETENTION_MS,
            thawed_per_advance_max: THAWED_PER_ADVANCE_MAX,
            forced_per_command_max: FORCED_PER_COMMAND_MAX,
            detached_per_command_max: DETACHED_PER_COMMAND_MAX,
            request_ids_max: REQUEST_IDS_MAX,
            request_ids_max_below_level_7: REQUEST_IDS_MAX_BELOW_LEVEL_7,
            tombstone_retention_ms: TOMBSTONE_RETENTION_MS,
            tombstones_without_request_id_max: TOMBSTONES_WITHOUT_REQUEST_ID_MAX,
            tombstones_per_chunk: TOMBSTONES_PER_CHUNK,
            chunks_evicted_per_advance_max: CHUNKS_EVICTED_PER_ADVANCE_MAX,
            token_max: TOKEN_MAX,
        }
    }
}

/// Converts a size to the `u64` used in outcomes and views.
pub(crate) fn count(size: usize) -> u64 {
    u64::try_from(size).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::feature_level::LEVEL;

    /// Changing a limit requires a new feature level. Otherwise replicas with different binaries
    /// would make different decisions, or could not read each other's log.
    #[test]
    fn limits_are_pinned_to_feature_level() {
        let limits = Limits {
            queue_length_max: 100_000,
            holders_max: 100_000,
            leases_max: 10_000_000,
            sessions_max: 1_000_000,
            leases_per_session_max: 1_000,
            values_max: 100_000,
            total_payload_bytes_max: 268_435_456,
            records_max: 10_000,
            history_max: 65_536,
            history_bytes_max: 33_554_432,
            archived_bytes_max: 44_040_192,
            detailed_locks_max: 1_024,
            archived_per_lock_max: 16,
            waits_bytes_max: 8_388_608,
            waits_per_lock_max: 32,
            deadlock_search_max: 10_000,
            expiries_per_advance_max: 64,
            expiries_per_command_max: 8,
            grants_per_advance_max: 128,
            grants_per_command_max: 8,
            ends_per_grant: 8,
            freezes_max: 1_800,
            builds_waiting_max: 256,
            builds_max: 100_000,
            build_retention_ms: 604_800_000,
            thawed_per_advance_max: 1_024,
            forced_per_command_max: 256,
            detached_per_command_max: 1_024,
            request_ids_max: 8_000_000,
            request_ids_max_below_level_7: 2_000_000,
            tombstone_retention_ms: 60_000,
            tombstones_without_request_id_max: 131_072,
            tombstones_per_chunk: 128,
            chunks_evicted_per_advance_max: 16,
            token_max: 9_007_199_254_740_991,
        };
        assert_eq!((LEVEL, Limits::default()), (10, limits));
        assert_eq!((PIPELINE_BYTES_MAX, GRACE_MS_AFTER_CLOSE_MAX), (256, 3_000));
        assert_eq!((ARCHIVED_BYTES_PER_LOCK_MAX, WAITS_BYTES_PER_LOCK_MAX), (16_384, 65_536));
        let texts = [NAME_BYTES_MAX, OWNER_BYTES_MAX, REASON_BYTES_MAX, METADATA_BYTES_MAX];
        assert_eq!(texts, [512, 256, 1_024, 4_096]);
        let contents = [VALUE_BYTES_MAX, PAYLOAD_BYTES_MAX, RECORD_KEY_BYTES_MAX, RECORD_BYTES_MAX];
        assert_eq!(contents, [4_096, 65_536, 128, 4_096]);
        let times = [TTL_MS_MIN, TTL_MS_MAX, WAIT_MS_MAX, GRACE_MS_MAX, LOCK_DELAY_MS_MAX];
        assert_eq!(times, [100, 86_400_000, 3_600_000, 300_000, 3_600_000]);
        assert_eq!((PAYLOAD_TTL_MS_MAX, PERMITS_MAX), (315_360_000_000, 100_000));
        let holds = [MAX_HOLD_MS_MIN, MAX_HOLD_MS_MAX, MIN_HOLD_MS_MAX];
        assert_eq!(holds, [1_000, 31_622_400_000, 31_622_400_000]);
        assert_eq!(MIN_HOLD_MS_MAX_BELOW_LEVEL_6, 86_400_000);
        assert_eq!((PRIORITY_MAX, EXCEPTIONS_MAX), (9, 16));
        let parts = [LOCKS_PER_ACQUIRE_MAX, STEPS_PER_TRANSACT_MAX, MESSAGES_PER_TRANSACT_MAX];
        assert_eq!((parts, TRANSACT_BYTES_MAX), ([64, 64, 8], 1_048_576));
        assert_eq!((STEPS_PER_TRANSACT_MAX_AT_LEVEL_5, FREEZES_MAX_BELOW_LEVEL_6), (256, 1_000));
        assert_eq!(FREEZES_MAX_AT_LEVEL_6, 1_200);
        assert_eq!(HOLDER_TTL_MS_MAX, 31_622_400_000);
        assert_eq!((HOLDER_TTL_MS_DEFAULT, HOLDER_ACTIVE_MS), (900_000, 3_600_000));
        assert_eq!((ENCLOSING_LEASES_MAX, RELEASED_REMEMBERED_MAX), (256, 64));
        assert_eq!((LONG_WAIT_MS_MAX, PERIOD_MS_MAX), (316_224_000_000, 35_136_000_000));
        assert_eq!(TOKENS_AFTER_RESTORE_MIN, 1_125_899_906_842_624);
    }
}
