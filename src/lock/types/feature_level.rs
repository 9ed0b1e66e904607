//! Feature levels: versions of the replicated rules.
//!
//! During a rolling upgrade, nodes with different binaries apply the same log and must reach the
//! same state. Each entry therefore carries the level whose rules apply to it. The leader uses a
//! level only after all members support it, and every binary permanently retains the rules of all
//! lower levels.

/// The highest feature level that this binary supports.
///
/// - Level 1 has the rules in the crate documentation, except those listed by the constants in this
///   module.
/// - Level 2 lets a force release of all holders override the lock-delay.
/// - Level 3 adds transactions and leases with payloads.
/// - Level 4 adds commands with an account, which enforce quotas in the log.
/// - Level 5 bounds the work of each command, charges closed locks and values to quotas, and adds
///   acquire options for deployments.
/// - Level 6 lets requests skip the waiters that a freeze blocks, and leaves no lock held or closed
///   for a client that has disconnected. It adds named holders, take-overs and edits. Nodes that
///   support it exchange their durable state in the handshake.
/// - Level 7 lets the state machine decide which grant a named holder's request joins and which TTL
///   it gets. It adds ticks, waits of more than an hour, request ids for operations by name, the
///   removal of a waiter by force, accounts for all identities, and a larger deduplication table.
/// - Level 8 lets a client report that its work has failed, and keep the lock. It orders builds
///   for each pipeline, runs each tick at most once, shortens the grace period of a waiter that has
///   exited, and bounds the bytes of the history.
/// - Level 9 archives the last runs of many more locks, and evicts them fairly by path segment.
/// - Level 10 adds permissions and freezes that match whole segments, the database of a published
///   message, the history of waits, and safer rules for ticks, permits, kept locks and the first
///   fencing token.
///
/// Each added or changed rule has its own `LEVEL_OF_` constant, even if it shares the number with
/// others. The state machine compares them only in `Rules`, which gives each rule a name.
pub const LEVEL: u16 = 10;

/// The lowest feature level at which a node writes and serves: the highest one of the previous
/// release. Lower levels exist only in stored data, which is replayed by their rules.
pub const LEVEL_MIN: u16 = 9;

/// The advice in every message about a level below [`LEVEL_MIN`].
pub const UPGRADE_PATHS: &str = "either run release 0.6.0 on all nodes first, without \
     `behaviour_level_max`, or stop all nodes and start this release on each of them";

/// From this level on, a force release of all holders with an explicit lock-delay replaces the time
/// for which the lock is closed, even if it has no holders. Below it, a force release can only
/// extend that time, and does nothing to a lock without holders.
pub(crate) const LEVEL_OF_DELAY_OVERRIDE: u16 = 2;

/// The first level at which entries may carry transactions.
pub(crate) const LEVEL_OF_TRANSACTIONS: u16 = 3;

/// The first level at which entries may carry commands with an account.
pub(crate) const LEVEL_OF_QUOTAS: u16 = 4;

/// From this level on, one command grants, revokes and detaches only a bounded number of leases.
/// Tombstones are evicted by `Advance`, and by other commands only if the table is full. The
/// deadlock search has a lower limit. Below it, one command does all of this work.
pub(crate) const LEVEL_OF_BOUNDED_STEPS: u16 = 5;

/// From this level on, a force release that specifies the latest token of a lock without holders,
/// and a lock-delay, sets how long that lock stays closed. Below it, it has no effect.
pub(crate) const LEVEL_OF_NAMED_OPENING: u16 = 5;

/// From this level on, quotas include closed locks and values, and the leases that a transaction
/// releases offset those that it creates.
pub(crate) const LEVEL_OF_WHOLE_QUOTAS: u16 = 5;

/// From this level on, a grant that was never claimed causes no lock-delay, even if it expires.
pub(crate) const LEVEL_OF_UNCLAIMED_GRANTS: u16 = 5;

/// The first level at which entries may carry acquire options.
pub(crate) const LEVEL_OF_OPTIONS: u16 = 5;

/// From this level on, a transaction may have 256 operations. Below it, 64.
pub(crate) const LEVEL_OF_LONG_TRANSACTIONS: u16 = 5;

/// From this level on, a transaction bypasses only the freezes that cover a key that its client
/// holds or releases. Below it, such a key bypasses all freezes.
pub(crate) const LEVEL_OF_COVERED_KEYS: u16 = 6;

/// From this level on, an unblocked request skips all waiters that a freeze blocks from any of
/// their locks. Below it, only the first waiter of a queue is considered, and it blocks the others
/// unless that lock is frozen for it.
pub(crate) const LEVEL_OF_SKIPPED_WAITERS: u16 = 6;

/// From this level on, a new build supersedes only older waiting builds that bypass no more freezes
/// than it does, and a build number is stored when its grant is claimed. Below it, a new build
/// supersedes all other waiting builds, and the number is stored at the grant.
pub(crate) const LEVEL_OF_BUILD_ORDER: u16 = 6;

/// From this level on, stored build numbers have their own limit, at which the oldest is evicted.
/// Below it, they share the limit of values, at which a request with a build is rejected.
pub(crate) const LEVEL_OF_BUILD_EVICTION: u16 = 6;

/// From this level on, a thawed prefix without locks counts towards the work limit of an `Advance`.
pub(crate) const LEVEL_OF_COUNTED_THAWS: u16 = 6;

/// From this level on, the cluster has capacity for more freezes than clients may create. Below it,
/// the two limits are equal.
pub(crate) const LEVEL_OF_RESERVED_FREEZES: u16 = 6;

/// From this level on, a waiter claims the grants of a multi-lock request atomically through an
/// attach. Below it, they are claimed immediately if the waiter is connected, and an attach claims
/// them up to the first one that has ended.
pub(crate) const LEVEL_OF_JOINT_CLAIMS: u16 = 6;

/// From this level on, force-releasing a lease that is never renewed closes the lock for at most
/// the maximum lock-delay. Below it, the lock stays closed until the maximum hold time or the
/// payload's TTL ends.
pub(crate) const LEVEL_OF_CAPPED_DELAYS: u16 = 6;

/// From this level on, an any-of request counts towards a quota only with the locks that it needs,
/// and a lock closed by a force release is charged to the account that lost it.
pub(crate) const LEVEL_OF_FAIR_QUOTAS: u16 = 6;

/// From this level on, the minimum hold continues across a hand-over, and a re-acquire may use the
/// multi-lock form and raise the build number. Below it, the minimum hold restarts, such a request
/// is rejected, and the build number is not stored.
pub(crate) const LEVEL_OF_INHERITED_OPTIONS: u16 = 6;

/// From this level on, a shared grant or a grant of permits that ends before its minimum hold is
/// replaced by a placeholder. Below it, the whole lock is closed.
pub(crate) const LEVEL_OF_PLACEHOLDERS: u16 = 6;

/// From this level on, the history has the exceptions of the freezes that ended.
pub(crate) const LEVEL_OF_PAST_EXCEPTIONS: u16 = 6;

/// From this level on, the history records the build number of a grant, and whether it reached its
/// maximum hold time.
pub(crate) const LEVEL_OF_PAST_OPTIONS: u16 = 6;

/// The first level at which entries may carry the commands of [`named`](crate::rules::named).
pub(crate) const LEVEL_OF_NAMED_HOLDERS: u16 = 6;

/// From this level on, a request for permits that specifies a different limit and is willing to
/// wait changes the limit. Below it, it is rejected.
pub(crate) const LEVEL_OF_NEW_LIMITS: u16 = 6;

/// From this level on, a minimum hold may exceed one day, and a lock records that a minimum hold
/// closed it.
pub(crate) const LEVEL_OF_LONG_MINIMUMS: u16 = 6;

/// From this level on, the last grants of each lock pass into the archive when they leave the ring
/// of the history.
pub(crate) const LEVEL_OF_ARCHIVE: u16 = 6;

/// The first level at which entries may carry inherited names, TTLs that apply to one lock,
/// request ids for operations by name, starts of scheduled jobs, and waits of more than an hour.
pub(crate) const LEVEL_OF_HOLDER_RULES: u16 = 7;

/// From this level on, a lease that joins a grant is subject to lock-delay, build order and the
/// maximum hold time, and a request for any of multiple locks joins only an idle one. Below it, a
/// join skips all of these.
pub(crate) const LEVEL_OF_CHECKED_JOINS: u16 = 7;

/// From this level on, a duplicate request for persistent leases never shortens their wait or
/// removes their lock-delay. Below it, the latest request replaces both.
pub(crate) const LEVEL_OF_SAFE_DUPLICATES: u16 = 7;

/// From this level on, the deadlock search treats only the persistent leases of a named holder as
/// blocked by that holder's waits. Below it, it also does so for the leases of running commands.
pub(crate) const LEVEL_OF_INDEPENDENT_COMMANDS: u16 = 7;

/// From this level on, a lock stores its lock-delay apart from its minimum hold time, and stays
/// closed for as long as the work under it may run.
pub(crate) const LEVEL_OF_STORED_DELAYS: u16 = 7;

/// From this level on, a waiting multi-lock request needs capacity in all its queues. Below it, it
/// may exceed the limit of a queue whose waiters a freeze blocks.
pub(crate) const LEVEL_OF_BOUNDED_QUEUES: u16 = 7;

/// The first level at which a force release may target a waiter, and inspections report waiter ids.
pub(crate) const LEVEL_OF_WAITER_REMOVAL: u16 = 7;

/// From this level on, a stored build number is charged to the account of its lease, and the
/// cluster has capacity for more freezes. The leader charges the commands of every identity, with
/// or without a quota, and stores the settings of identities.
pub(crate) const LEVEL_OF_ACCOUNTS: u16 = 7;

/// From this level on, the deduplication table holds eight million request ids. Below it, two
/// million.
pub(crate) const LEVEL_OF_MORE_REQUEST_IDS: u16 = 7;

/// The first level at which an acquire may carry tagged options, of which the first is the pipeline
/// of a build.
pub(crate) const LEVEL_OF_TAGGED_OPTIONS: u16 = 8;

/// The first level at which a client may report that its work has failed, and keep the lock.
pub(crate) const LEVEL_OF_FAILURE_REPORTS: u16 = 8;

/// The first level at which the leader may report that a waiter has closed its connection.
pub(crate) const LEVEL_OF_CLOSED_CONNECTIONS: u16 = 8;

/// From this level on, a detached waiter must claim its grant by the end of the grace period that
/// is already running. Below it, the grant starts another grace period.
pub(crate) const LEVEL_OF_SINGLE_GRACE: u16 = 8;

/// From this level on, a run of a scheduled job that starts early takes the tick of the next period,
/// and only the first lock of a job stores its tick. Below it, both an early start and a punctual
/// one can run, and every lock of a job stores the tick.
pub(crate) const LEVEL_OF_COUNTED_TICKS: u16 = 8;

/// From this level on, a request that only joins grants of its named holder may use twice the quota
/// of locks. Below it, such a request is rejected at the quota.
pub(crate) const LEVEL_OF_JOINS_BEYOND_QUOTA: u16 = 8;

/// From this level on, a duplicate by name stores the build of its own request. Below it, every
/// duplicate and retry stores the lease's highest build again, with the override of the first request.
pub(crate) const LEVEL_OF_REQUESTED_BUILDS: u16 = 8;

/// From this level on, the history is bounded by its bytes too. Below it, only by its grants.
pub(crate) const LEVEL_OF_HISTORY_BYTES: u16 = 8;

/// From this level on, the archive keeps the last run and the last success of as many locks as fit
/// into its bytes, and is fair by path segment. Below it, it keeps the last grants of 1,024 locks,
/// and is fair by the bits of their names.
pub(crate) const LEVEL_OF_ARCHIVED_RUNS: u16 = 9;

/// The first level at which a credential may have a permission for a name and the names below it.
/// Below it, every permission is for a prefix. No rule of the state machine reads permissions.
pub const LEVEL_OF_WHOLE_SEGMENTS: u16 = 10;

/// The first level at which a published message may name its database.
pub const LEVEL_OF_MESSAGE_DATABASES: u16 = 10;

/// The first level at which a failure report marks the tick of its run as failed, and a recent tick
/// no longer rejects a request with a minimum hold time.
pub const LEVEL_OF_FAILED_TICKS: u16 = 10;

/// The first level at which a lease can be marked to be kept if it is lost.
pub const LEVEL_OF_KEEP_ON_LOSS: u16 = 10;

/// The first level at which a freeze and its exceptions can cover the locks below their names.
pub const LEVEL_OF_FROZEN_SUBTREES: u16 = 10;

/// The first level at which the permits stay within the limit of each holder. Below it, the latest
/// waiter sets the limit for all.
pub const LEVEL_OF_OWN_PERMIT_LIMITS: u16 = 10;

/// The first level at which a request with a wait of 1 ms is never queued, and its rejection is
/// recorded. Below it, that request is an ordinary wait, which supersedes older builds.
pub const LEVEL_OF_CONFIRMED_REJECTIONS: u16 = 10;

/// The first level at which the fencing tokens of a new cluster can start at the wall clock.
pub const LEVEL_OF_TOKEN_FLOOR: u16 = 10;

/// From this level on, the history has the waits that ended without a grant, and its wait times
/// include the time before a duplicate by name.
pub(crate) const LEVEL_OF_PAST_WAITS: u16 = 10;
