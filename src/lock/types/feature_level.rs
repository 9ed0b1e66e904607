//! Feature levels: by which rules an entry is applied.
//!
//! A cluster writes a level once all members know it, and every build applies older entries by
//! their own rules for ever.

/// The newest behaviour level that this build knows. Each entry carries the level that it was
/// written for, and every build applies it by the rules of that level:
///
/// - Level 1 has the rules that the crate documentation describes, without those that the constants below name.
/// - Level 2 lets a force release of all holders decide alone how long the lock stays closed.
/// - Level 3 adds `Command::Transact` and the leases with payloads that it makes.
/// - Level 4 adds `Command::Charged`, with which the log counts quotas.
/// - Level 5 bounds the work of each command, counts what leases leave behind towards quotas, and adds `Command::AcquireWithOptions`
///   for deployments.
/// - Level 6 lets all requests through that no freeze keeps out, and leaves no lock held or closed for a client that is gone.
///   It adds named holders, take-overs and edits. Nodes that know it send each other what they have on their disks.
/// - Level 7 lets the state machine decide which grant a named holder's request joins and which TTL
///   it gets. It adds ticks, waits of more than an hour, and request ids for operations by name.
///
/// Each rule or command that a level changes or adds has a constant below, in the order of the levels. Several constants have
/// one number, so that a comparison says which rule it is about.
pub const LEVEL: u16 = 7;

/// From this level on, a force release of all holders that names a lock-delay replaces the time for
/// which the lock is closed, also where nothing is held. Below it, a force release only lengthens
/// that time, and does nothing to a lock without holders.
pub(crate) const LEVEL_OF_DELAY_OVERRIDE: u16 = 2;

/// The first level at which entries may carry `Command::Transact`.
pub(crate) const LEVEL_OF_TRANSACTIONS: u16 = 3;

/// The first level at which entries may carry `Command::Charged`.
pub const LEVEL_OF_QUOTAS: u16 = 4;

/// From this level on, one command lets in a bounded number of waiters, forces out a bounded number
/// of holders, and detaches a bounded number of waiters; an `Advance` forgets old answers, and
/// other commands do so only if the memory is full; and the search for a deadlock looks at fewer
/// leases. Below it, one command does all of it at once.
pub(crate) const LEVEL_OF_BOUNDED_STEPS: u16 = 5;

/// From this level on, a force release that names the latest grant of a lock without holders, and a
/// lock-delay, decides how long that lock stays closed. Below it, it changes nothing.
pub const LEVEL_OF_NAMED_OPENING: u16 = 5;

/// From this level on, quotas count the locks that a lock-delay keeps closed and the values that an
/// account has left, and leases that a transaction releases make room for those that it begins.
pub const LEVEL_OF_WHOLE_QUOTAS: u16 = 5;

/// From this level on, a grant that its client never claimed closes no lock, even if it expires.
pub(crate) const LEVEL_OF_UNCLAIMED_GRANTS: u16 = 5;

/// The first level at which entries may carry `Command::AcquireWithOptions`.
pub const LEVEL_OF_TERMS: u16 = 5;

/// From this level on, one `Txn` may have 256 steps. Below it, 64.
pub(crate) const LEVEL_OF_LONG_TRANSACTIONS: u16 = 5;

/// From this level on, a transaction passes the freezes that cover a key which its client holds or
/// releases. Below it, it passes all freezes if there is such a key.
pub(crate) const LEVEL_OF_COVERED_KEYS: u16 = 6;

/// From this level on, a request that no freeze keeps out of any of its locks passes over all that
/// one keeps out of any of theirs. Below it, only the first waiter of a queue is looked at, and
/// blocks the others unless that lock is frozen for it.
pub(crate) const LEVEL_OF_SKIPPED_WAITERS: u16 = 6;

/// From this level on, a new build ends only the older ones that wait and are kept out by at least
/// as much, and a build is remembered once its grant is claimed. Below it, a new build ends all
/// others that wait, and any grant is remembered.
pub(crate) const LEVEL_OF_BUILD_ORDER: u16 = 6;

/// From this level on, remembered builds have a limit of their own, at which the oldest one is
/// forgotten. Below it, they share that of values, and a request with a build is rejected there.
pub(crate) const LEVEL_OF_BUILD_EVICTION: u16 = 6;

/// From this level on, a prefix without locks counts as one of those that an `Advance` looks at
/// after freezes have ended.
pub(crate) const LEVEL_OF_COUNTED_THAWS: u16 = 6;

/// From this level on, a cluster has room for more freezes than clients may make. Below it, for as
/// many.
pub(crate) const LEVEL_OF_RESERVED_FREEZES: u16 = 6;

/// From this level on, a waiter claims the grants of multiple locks by an attach, all of them or
/// none. Below it, they are claimed from the start if its connection is there, and an attach claims
/// them up to the first one that has ended.
pub(crate) const LEVEL_OF_JOINT_CLAIMS: u16 = 6;

/// From this level on, a forced lock stays closed for no longer than the longest lock-delay if its
/// holder never renews its lease. Below it, it stays closed until the maximum hold time or the TTL
/// of the payload ends.
pub(crate) const LEVEL_OF_CAPPED_DELAYS: u16 = 6;

/// From this level on, a request for any of multiple locks counts as one lock towards a quota, and
/// a lock that a force release closes is charged to the account that lost it.
pub(crate) const LEVEL_OF_FAIR_QUOTAS: u16 = 6;

/// From this level on, a client that takes over a lock goes on with its minimum hold time, and one
/// that takes its own lock again may do so in a request for multiple locks, and with a newer build.
/// Below it, the minimum hold time begins anew, such a request is rejected, and the build is not
/// remembered.
pub(crate) const LEVEL_OF_INHERITED_OPTIONS: u16 = 6;

/// From this level on, a shared hold or a permit that ends before its minimum hold keeps only its
/// own part of the lock. Below it, the whole lock closes.
pub(crate) const LEVEL_OF_PLACEHOLDERS: u16 = 6;

/// From this level on, the history has the exceptions of the freezes that ended.
pub(crate) const LEVEL_OF_PAST_EXCEPTIONS: u16 = 6;

/// From this level on, the history has the build of a grant, and says whether its maximum hold time
/// ended it.
pub(crate) const LEVEL_OF_PAST_TERMS: u16 = 6;

/// The first level at which entries may carry the commands of [`named`](crate::rules::named).
pub const LEVEL_OF_NAMED_HOLDERS: u16 = 6;

/// From this level on, a request for permits that names another limit and may wait sets that limit.
/// Below it, it is rejected.
pub(crate) const LEVEL_OF_NEW_LIMITS: u16 = 6;

/// From this level on, a minimum hold time may last longer than a day, and a lock knows that one
/// closed it.
pub(crate) const LEVEL_OF_LONG_MINIMUMS: u16 = 6;

/// From this level on, the last grants of each lock pass into the archive when they leave the ring
/// of the history.
pub(crate) const LEVEL_OF_ARCHIVE: u16 = 6;

/// The first level at which entries may carry inherited names, TTLs that apply to one lock,
/// `Command::HolderRequest`, `Command::AcquireOnce`, and waits of more than an hour.
pub const LEVEL_OF_HOLDER_RULES: u16 = 7;

/// From this level on, a lease that joins a grant is subject to lock-delay, build order and the
/// maximum hold time, and a request for any of multiple locks joins only an idle one. Below it, a
/// join skips all of these.
pub(crate) const LEVEL_OF_CHECKED_JOINS: u16 = 7;

/// From this level on, a repeated request for kept leases never shortens their wait or removes
/// their lock-delay. Below it, the latest request replaces both.
pub(crate) const LEVEL_OF_SAFE_DUPLICATES: u16 = 7;

/// From this level on, the deadlock search treats only the kept leases of a named holder as blocked
/// by that holder's waits. Below it, it also does so for the leases of running commands.
pub(crate) const LEVEL_OF_INDEPENDENT_COMMANDS: u16 = 7;

/// From this level on, a lock stores its lock-delay apart from its minimum hold time, and stays
/// closed for as long as the work under it may run.
pub const LEVEL_OF_STORED_DELAYS: u16 = 7;

/// From this level on, a waiting request for multiple locks needs room in all their queues. Below
/// it, it may exceed the limit of a queue whose waiters a freeze blocks.
pub(crate) const LEVEL_OF_BOUNDED_QUEUES: u16 = 7;
