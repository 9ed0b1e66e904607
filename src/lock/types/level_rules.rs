//! The rules that a feature level selects, by name.

use crate::types::feature_level as level;
use crate::types::limits::{
    FREEZES_MAX_AT_LEVEL_6, FREEZES_MAX_BELOW_LEVEL_6, Limits, STEPS_PER_TRANSACT_MAX,
    STEPS_PER_TRANSACT_MAX_AT_LEVEL_5,
};

/// The behaviour of the state machine at one feature level. The constant that each method reads
/// describes the behaviour before and after its level.
///
/// A rule gets this value from one of two sources:
///
/// - `ApplyContext::rules` has the level of the entry that is being applied.
/// - `Machine::rules` has the highest level of any applied entry. Queries have only this one, and
///   so do the rules that they share with commands.
///
/// The two differ if an entry has a lower level than an earlier one. Replicas must agree on the
/// result of such a log too, so a released rule can never change its source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    level: u16,
}

impl Rules {
    pub(crate) fn at(level: u16) -> Self {
        Self { level }
    }

    /// Whether a force release of all holders can shorten the time for which a lock is closed.
    pub(crate) fn replaces_delay_of_lock(self) -> bool {
        self.level >= level::LEVEL_OF_DELAY_OVERRIDE
    }

    /// Whether the work of one command is bounded, and the rest is left to `Advance` commands.
    pub(crate) fn bounds_work(self) -> bool {
        self.level >= level::LEVEL_OF_BOUNDED_STEPS
    }

    /// Whether a force release of the latest token sets how long a lock without holders is closed.
    pub(crate) fn replaces_delay_by_token(self) -> bool {
        self.level >= level::LEVEL_OF_NAMED_OPENING
    }

    /// Whether a closed lock counts towards the quota of the account whose lease closed it.
    pub(crate) fn charges_closed_locks(self) -> bool {
        self.level >= level::LEVEL_OF_WHOLE_QUOTAS
    }

    /// Whether the leases that a transaction releases offset those that it creates in a quota.
    pub(crate) fn offsets_released_leases(self) -> bool {
        self.level >= level::LEVEL_OF_WHOLE_QUOTAS
    }

    /// Whether a grant that was never claimed causes no lock-delay and no minimum hold.
    pub(crate) fn ignores_unclaimed_grants(self) -> bool {
        self.level >= level::LEVEL_OF_UNCLAIMED_GRANTS
    }

    /// Whether queues are ordered by rank first, and not only by arrival.
    pub(crate) fn ranks_waiters(self) -> bool {
        self.level >= level::LEVEL_OF_OPTIONS
    }

    /// Whether a transaction bypasses only the freezes that cover a key of its client.
    pub(crate) fn bypasses_only_covering_freezes(self) -> bool {
        self.level >= level::LEVEL_OF_COVERED_KEYS
    }

    /// Whether requests skip the waiters that a freeze blocks.
    pub(crate) fn skips_blocked_waiters(self) -> bool {
        self.level >= level::LEVEL_OF_SKIPPED_WAITERS
    }

    /// Whether a build supersedes only older builds that bypass no more freezes than it does.
    pub(crate) fn supersedes_only_older_builds(self) -> bool {
        self.level >= level::LEVEL_OF_BUILD_ORDER
    }

    /// Whether a build number is stored when its grant is claimed, and not when it is granted.
    pub(crate) fn stores_builds_on_claim(self) -> bool {
        self.level >= level::LEVEL_OF_BUILD_ORDER
    }

    /// Whether stored build numbers are evicted at their own limit, and do not count as values.
    pub(crate) fn evicts_builds(self) -> bool {
        self.level >= level::LEVEL_OF_BUILD_EVICTION
    }

    /// Whether a thawed prefix without locks counts towards the work limit of an `Advance`.
    pub(crate) fn counts_empty_thaws(self) -> bool {
        self.level >= level::LEVEL_OF_COUNTED_THAWS
    }

    /// Whether the grants of a multi-lock waiter stay unclaimed until one attach claims them all.
    pub(crate) fn claims_groups_atomically(self) -> bool {
        self.level >= level::LEVEL_OF_JOINT_CLAIMS
    }

    /// Whether the maximum lock-delay limits the force release of a lease that is never renewed.
    pub(crate) fn caps_forced_delays(self) -> bool {
        self.level >= level::LEVEL_OF_CAPPED_DELAYS
    }

    /// Whether an any-of request counts towards a quota only with the locks that it needs.
    pub(crate) fn charges_only_needed_locks(self) -> bool {
        self.level >= level::LEVEL_OF_FAIR_QUOTAS
    }

    /// Whether a lock that a force release closes is charged to the account that lost it.
    pub(crate) fn charges_forced_delays(self) -> bool {
        self.level >= level::LEVEL_OF_FAIR_QUOTAS
    }

    /// Whether the hold limits of a grant continue across a hand-over.
    pub(crate) fn continues_hold_limits(self) -> bool {
        self.level >= level::LEVEL_OF_INHERITED_OPTIONS
    }

    /// Whether a re-acquire may use the multi-lock form, and may raise the build number.
    pub(crate) fn reacquires_in_any_form(self) -> bool {
        self.level >= level::LEVEL_OF_INHERITED_OPTIONS
    }

    /// Whether a placeholder keeps the rest of the minimum hold of a grant that is not exclusive.
    pub(crate) fn grants_placeholders(self) -> bool {
        self.level >= level::LEVEL_OF_PLACEHOLDERS
    }

    /// Whether the history records the exceptions of a freeze.
    pub(crate) fn records_past_exceptions(self) -> bool {
        self.level >= level::LEVEL_OF_PAST_EXCEPTIONS
    }

    /// Whether the history records build numbers, and grants that reached their maximum hold time.
    pub(crate) fn records_past_options(self) -> bool {
        self.level >= level::LEVEL_OF_PAST_OPTIONS
    }

    /// Whether the lowest tickets of a queue are reserved for take-overs.
    pub(crate) fn reserves_take_over_tickets(self) -> bool {
        self.level >= level::LEVEL_OF_NAMED_HOLDERS
    }

    /// Whether a request that is willing to wait can change the permit limit of a lock.
    pub(crate) fn changes_permit_limits(self) -> bool {
        self.level >= level::LEVEL_OF_NEW_LIMITS
    }

    /// Whether a lock records that a minimum hold has closed it.
    pub(crate) fn stores_min_holds(self) -> bool {
        self.level >= level::LEVEL_OF_LONG_MINIMUMS
    }

    /// Whether grants move to the archive when they leave the ring of the history.
    pub(crate) fn archives_grants(self) -> bool {
        self.level >= level::LEVEL_OF_ARCHIVE
    }

    /// Whether joining a grant is subject to lock-delay, build order and the maximum hold time.
    pub(crate) fn checks_joins(self) -> bool {
        self.level >= level::LEVEL_OF_CHECKED_JOINS
    }

    /// Whether a duplicate by name never shortens a wait or removes a lock-delay.
    pub(crate) fn has_safe_duplicates(self) -> bool {
        self.level >= level::LEVEL_OF_SAFE_DUPLICATES
    }

    /// Whether the deadlock search assumes that running commands end while their holder waits.
    pub(crate) fn has_independent_commands(self) -> bool {
        self.level >= level::LEVEL_OF_INDEPENDENT_COMMANDS
    }

    /// Whether a lock stores its lock-delay, and stays closed while the work under it may run.
    pub(crate) fn stores_lock_delays(self) -> bool {
        self.level >= level::LEVEL_OF_STORED_DELAYS
    }

    /// Whether a waiting multi-lock request needs capacity in all its queues.
    pub(crate) fn bounds_all_queues(self) -> bool {
        self.level >= level::LEVEL_OF_BOUNDED_QUEUES
    }

    /// Whether a stored build number is charged to the account of its lease.
    pub(crate) fn charges_builds(self) -> bool {
        self.level >= level::LEVEL_OF_ACCOUNTS
    }

    /// Whether the grant to a detached waiter continues its grace period, instead of restarting it.
    pub(crate) fn continues_grace(self) -> bool {
        self.level >= level::LEVEL_OF_SINGLE_GRACE
    }

    /// Whether a run of a scheduled job that starts early takes the tick of the next period.
    pub(crate) fn counts_early_ticks(self) -> bool {
        self.level >= level::LEVEL_OF_COUNTED_TICKS
    }

    /// Whether only the first lock of a scheduled job stores its tick.
    pub(crate) fn names_job_by_first_lock(self) -> bool {
        self.level >= level::LEVEL_OF_COUNTED_TICKS
    }

    /// Whether a request that only joins grants may exceed the quota of locks.
    pub(crate) fn joins_beyond_quota(self) -> bool {
        self.level >= level::LEVEL_OF_JOINS_BEYOND_QUOTA
    }

    /// Whether a duplicate by name stores the build of its own request, and not that of its lease.
    pub(crate) fn stores_requested_builds(self) -> bool {
        self.level >= level::LEVEL_OF_REQUESTED_BUILDS
    }

    /// Whether the history evicts grants to stay within a number of bytes.
    pub(crate) fn bounds_history_bytes(self) -> bool {
        self.level >= level::LEVEL_OF_HISTORY_BYTES
    }

    /// Whether the archive keeps the last runs of many locks, and is fair by path segment.
    pub(crate) fn archives_last_runs(self) -> bool {
        self.level >= level::LEVEL_OF_ARCHIVED_RUNS
    }

    /// Whether a tick records that its run has reported a failure.
    pub(crate) fn records_failed_ticks(self) -> bool {
        self.level >= level::LEVEL_OF_FAILED_TICKS
    }

    /// Whether a recent tick rejects a request with a minimum hold time.
    pub(crate) fn takes_ticks_for_min_holds(self) -> bool {
        self.level < level::LEVEL_OF_FAILED_TICKS
    }

    /// Whether the successor of a kept lease is kept in turn if it is lost.
    pub(crate) fn keeps_successors(self) -> bool {
        self.level >= level::LEVEL_OF_KEEP_ON_LOSS
    }

    /// Whether the end of a lock-delay lets a nested command join one that runs beside a kept lease.
    pub(crate) fn resumes_joins_beside_kept_leases(self) -> bool {
        self.level >= level::LEVEL_OF_KEEP_ON_LOSS
    }

    /// Whether the freezes of a lock name may also cover the locks below it.
    pub(crate) fn freezes_subtrees(self) -> bool {
        self.level >= level::LEVEL_OF_FROZEN_SUBTREES
    }

    /// Whether the permits stay within the limit of each holder.
    pub(crate) fn respects_each_permit_limit(self) -> bool {
        self.level >= level::LEVEL_OF_OWN_PERMIT_LIMITS
    }

    /// Whether the shortest wait only records the rejection of its request.
    pub(crate) fn confirms_rejections(self) -> bool {
        self.level >= level::LEVEL_OF_CONFIRMED_REJECTIONS
    }

    /// Whether the history records the waits that end without a grant.
    pub(crate) fn records_waits(self) -> bool {
        self.level >= level::LEVEL_OF_PAST_WAITS
    }

    /// Returns the maximum number of operations in a transaction.
    pub(crate) fn txn_ops_max(self) -> usize {
        if self.level >= level::LEVEL_OF_LONG_TRANSACTIONS {
            STEPS_PER_TRANSACT_MAX_AT_LEVEL_5
        } else {
            STEPS_PER_TRANSACT_MAX
        }
    }

    /// Returns the maximum number of active freezes.
    pub(crate) fn freezes_max(self, limits: &Limits) -> usize {
        if self.level >= level::LEVEL_OF_ACCOUNTS {
            limits.freezes_max
        } else if self.level >= level::LEVEL_OF_RESERVED_FREEZES {
            limits.freezes_max.min(FREEZES_MAX_AT_LEVEL_6)
        } else {
            limits.freezes_max.min(FREEZES_MAX_BELOW_LEVEL_6)
        }
    }

    /// Returns the capacity of the deduplication table.
    pub(crate) fn request_ids_max(self, limits: &Limits) -> usize {
        if self.level >= level::LEVEL_OF_MORE_REQUEST_IDS {
            limits.request_ids_max
        } else {
            limits.request_ids_max.min(limits.request_ids_max_below_level_7)
        }
    }
}
