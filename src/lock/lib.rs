//! The lock state machine of oarlock. This is an internal crate without a stable API; applications
//! use `oarlock-client`.
//!
//! Every node applies the Raft log to a [`machine::Machine`], which decides who holds each lock.
//!
//! ```text
//! log entry { level, wall_ms, [(timestamp, command), ...] }
//!      |
//!      v  Machine::apply
//! for each command: advance the clock, expire leases, evict tombstones, run the command
//!      |                       |                               |
//!      v                       v                               v
//! outcomes (responses)    events (waiters and watchers)    dirty rows (state store)
//! ```
//!
//! All replicas must reach the same state, so the crate is deterministic. It has no clock,
//! randomness, I/O, floating point or dependence on hash order; ids and time arrive in the entry.
//! `apply` accepts every entry that can be decoded and never panics. Its only error is an
//! unsupported feature level, at which the node halts. [`feature_level::LEVEL`] lists what each
//! level changed. P1 to P10 refer to the guarantees in `docs/guarantees.md`.
//!
//! # Layout
//!
//! Each layer depends only on those listed before it. Start reading at `machine.rs` and
//! `rules/mod.rs`.
//!
//! - `collections/`: containers that grow without latency spikes.
//! - `types/`: commands, outcomes, events, ids and limits.
//! - `state/`: the tables and indexes of the replicated state.
//! - `format/`: the stored form of commands and leases. No other module names their encodings.
//! - `machine.rs`: the state machine and its `apply` loop; `invariants.rs` checks it. Its fields
//!   are private, and only the operations in `machine/` change them.
//! - `rules/`: the behaviour of each command.
//! - `query/` and `snapshot/`: read-only queries, and conversion to and from rows.
//!
//! # Terminology
//!
//! - A *lock* is a name. It has state only while it is held, waited for or closed, or stores a
//!   value, a build number or a tick.
//! - A *lease* is one request for one lock. It first *waits* in the lock's queue or is *held* right
//!   away, and eventually *ends* by release, expiry or revocation. A held lease belongs to a
//!   *grant*, which has a fencing *token*.
//! - A *session* gives many leases one shared deadline. It corresponds to a lease in etcd.
//! - A waiter is *attached* while its client is presumed connected, and *detached* otherwise.
//! - A grant to a detached waiter, or of multiple locks to any waiter, is *unclaimed* until the
//!   client attaches, retries its request or renews. An unclaimed grant ends after a short grace
//!   period.
//! - A *closed* lock cannot be granted, because of a lock-delay or a minimum hold time.
//! - A *tombstone* records how a lease or session ended.
//! - *Lease time* is the replicated clock, which is driven by timestamps in the log.
//!
//! # Rules
//!
//! ## Time and expiry
//!
//! - **Advance.** The clock never moves backwards. Before each command, everything that has passed
//!   its deadline expires in (deadline, id) order, leases before sessions. At most
//!   `EXPIRIES_PER_ADVANCE_MAX` leases expire before an `Advance`, and at most
//!   `EXPIRIES_PER_COMMAND_MAX` before any other command. The rest stay held and can still be
//!   renewed. A session expires atomically; if it is first in order, an `Advance` expires it
//!   whatever its size. Expiries and the resulting grants carry the new clock value.
//! - **Renewal** never shortens a lease (P3). Renewing a lease of a session renews the session.
//! - **Sessions.** When a session ends, all its held and waiting leases end before any waiter is
//!   granted, so nothing is granted to the ending session.
//! - **Detached waiters** keep their positions for their grace period. If one is granted the lock
//!   in that time, it must claim the grant before that period ends, or within its TTL if that is
//!   shorter. The period is short if the client has closed its connection.
//! - **Hold limits.** A grant expires at its maximum hold time regardless of renewals. If it ends
//!   before its minimum hold time, its share of the lock stays unavailable until then: an exclusive
//!   lock is closed, and a shared grant or a permit goes to a *placeholder* grant that expires by
//!   itself.
//! - **Lock-delay.** A lock whose holder expired stays closed for the lease's lock-delay. After a
//!   force release it stays closed for as long as the holder may assume that it has the lease,
//!   unless the command specifies a time. Waiters keep their positions and are granted when the
//!   lock reopens. A later lock-delay never shortens an earlier one, except that a force release of
//!   all holders, or of the latest grant of a lock without holders, sets the time that it
//!   specifies; zero reopens the lock. An unclaimed grant causes no lock-delay, because no client
//!   knew of it. A closed lock counts as a lease towards `LEASES_MAX` and towards the quota of the
//!   account that lost it.
//!
//! ## Acquire and release
//!
//! - **Acquire.** A request is granted immediately if it is compatible with the holders and
//!   overtakes no waiter (P8). Otherwise it is queued, or rejected if it does not wait.
//! - **Deduplication.** A request with a known request id or lease id and the same content is a
//!   duplicate, and returns the current state of the original (P7). With different content it is
//!   rejected. Rejections are not recorded. A tombstone with a request id is retained for at least
//!   `TOMBSTONE_RETENTION_MS` of lease time, and new request ids are rejected while the table holds
//!   `REQUEST_IDS_MAX`. Tombstones without a request id are retained as long, unless newer ones
//!   displace them. An `Advance` evicts old tombstones unless it has just expired a large session;
//!   if the table is full, every command evicts a few.
//! - **Release** is keyed by lease id and is idempotent. A force release revokes grants and does
//!   not affect waiters.
//! - **Failure reports** release leases like a release, but apply the lock-delay if the work was
//!   stopped. A report can instead *keep* its leases, which then have no TTL, no maximum hold time
//!   and no named holder. Their identity can release them by the name of the lock.
//! - **Granting waiters.** After a lease leaves a lock, waiters are granted in order while they are
//!   compatible with the holders: one exclusive waiter, or all shared waiters up to the next
//!   exclusive one. One command grants at most `GRANTS_PER_COMMAND_MAX` waiters, and an `Advance`
//!   at most `GRANTS_PER_ADVANCE_MAX`. The others keep their positions until the next `Advance`.
//! - **Priority.** Requests that bypass all freezes come first, then the others by priority, and
//!   equal ones by log position. While a freeze covers the lock, the waiters that bypass it go
//!   first.
//! - **Permits** make a lock a counting semaphore, whose limit every request specifies. While
//!   permits are held or waited for, a request with a different limit is rejected unless it is
//!   willing to wait; it then joins the queue, and its limit applies to all. Small requests do not
//!   overtake a large one (P8).
//! - **Multi-lock requests** are granted atomically, with consecutive tokens. A request that has to
//!   wait joins all queues at one log position and holds none of its locks in the meantime. An
//!   attach then claims all grants, or none if one has ended. Until then, releasing one releases
//!   all.
//! - **Any-of requests** wait in all their queues, and leave the others when one lock is granted. A
//!   request for a number of locks is granted atomically once it is next at that many.
//! - **Re-acquire.** A session may acquire a lock that it holds again in the same mode, bypassing
//!   the queue. This adds a lease to the same grant and token. The grant ends with its last lease.
//! - **Hand-over** atomically ends a grant and starts that of a successor chosen by the holder.
//! - **Take-over** force-releases the holders and puts the request at the front of the queue. A
//!   rejected take-over revokes nothing, and one that would time out while the lock is closed is
//!   rejected.
//! - **Deadlock.** A wait or hand-over of a session or named holder is rejected if it would close a
//!   cycle in the wait-for graph.
//!
//! ## Deployments and scheduled jobs
//!
//! - **Freezes** block new grants on a lock or prefix, unless the request bypasses the freeze.
//!   Holders and queue positions are not affected, and a waiter that is blocked from any of its
//!   locks is skipped. A freeze is a shared lease on a reserved name: `\u{1}` followed by what it
//!   covers. When it ends, a single lock is granted immediately, and the locks under a prefix
//!   incrementally by `Advance` commands.
//! - **Builds.** A request with a build number supersedes waiting requests with lower numbers and
//!   inherits the best of their positions. It does not supersede a request that overrides, or one
//!   that bypasses a freeze that blocks the new request. Once a grant is claimed, the lock stores
//!   its number, supersedes the older builds that still wait, and rejects further ones. Holders are
//!   not affected. All of this applies to each pipeline separately.
//! - **Named holders** let independent processes with the same identity and name share a lock.
//!   *Persistent* leases outlive their client and expire with the holder's TTL, *command-scoped*
//!   leases belong to one command, and *bound* leases have a payload. See [`named`].
//! - **Ticks.** The first lock of a scheduled job stores when its last run started, and rejects
//!   other starts of the same tick. It is not closed between runs.
//! - **Edits** change the maximum hold time or the reason of a lease. The token does not change,
//!   and a hand-over preserves the new end.
//!
//! ## Data
//!
//! - **Values.** The holder of a lock may write its value. The value outlives the grant until it is
//!   overwritten or deleted, and carries the token under which it was written.
//! - **Transactions** modify leases with payloads, for clients that identify a lock by name and
//!   payload. All operations are applied if all preconditions hold, and otherwise none. A different
//!   payload overwrites a grant and bypasses the queue, and a write may shorten the TTL.
//! - **System records** belong to the cluster rather than to a lock. They are modified only by
//!   compare-and-set, and appear in no listing, watch or history.
//! - **History.** Ended grants are kept in a bounded ring and a per-lock archive. Waits that end
//!   without a grant are kept apart from them, with what was in their way. No decision reads either.
//!
//! # Invariants
//!
//! [`machine::Machine::check`] verifies these. The golden scripts, the model tests and the
//! simulation call it after every step.
//!
//! 1. The holders of a lock are one exclusive lease, any number of shared leases, or leases whose
//!    permits together are within the limit that they all specify, unless a request has changed the
//!    limit (P1).
//! 2. Tokens only increase. No token is above the ceiling, each lock's latest token is its
//!    `last_token`, and no token is granted twice (P2).
//! 3. A lock in the table is held, waited for or closed, or stores a value, a build number or a
//!    tick.
//! 4. A lease is either among its lock's holders or in its lock's queue exactly once. It stores the
//!    slot of its lock, and that lock has a name.
//! 5. The first waiter that no freeze blocks is incompatible with the holders, unless the lock is
//!    closed, tokens are exhausted, or its grants are deferred to an `Advance` (P4, P8).
//! 6. A session and its leases reference each other.
//! 7. Each lease and session has at most one entry in the deadline index, and that entry is
//!    current. A held lease's own deadline is never before its last renewal plus its TTL (P3),
//!    unless it has a payload, or is a command-scoped lease limited by the maximum hold time of its
//!    grant.
//! 8. The request id of a live lease or session, or of a tombstone, maps to that object and to
//!    nothing else (P7).
//! 9. No lease or session is both live and has a tombstone. Tombstones are indexed and in
//!    chronological order, and all their chunks except the last are full.
//! 10. No bound in [`limits`] is exceeded. Leases and closed locks without holders share one bound.
//! 11. The rows are the complete state: the drained dirty rows add up to a full export, and a
//!     machine built from that export behaves like the original. Tests verify this; `check` does
//!     not.
//! 12. All held and waiting claims for permits of one lock specify the same limit, unless a request
//!     has changed it.
//! 13. A closed lock has its reopening time in the deadline index. The token of a value was granted
//!     on the value's own lock.
//! 14. A waiting multi-lock request is in the queues of all its locks. Its first lease has the
//!     deadline and is attached or detached.
//! 15. A grant with multiple leases has one mode and, apart from its kept leases, belongs to one
//!     session or named holder. Its lowest lease id is the one in the holder set.
//! 16. No system record has a revision above the last one assigned, and no two have the same
//!     revision.
//! 17. A lease with a payload holds its lock exclusively, and has neither a session nor a request
//!     id. It has a deadline unless the last requested TTL was *never*.
//! 18. Everything that is charged to an account exists, and the account's counters match.
//! 19. A lock tracks the build number of each waiter that has one. The retention deadline of the
//!     latest build of each pipeline is in the deadline index.
//! 20. A named holder has at least one lease that is not bound, and indexes all its leases. Its
//!     deadline is in the deadline index.
//! 21. Apart from inherited leases, a holder's leases on one lock have one mode and one grant, and
//!     at most one claimed lease among them is kept. No request waits if it could join all its
//!     locks.
//! 22. No bound lease outlives what it was bound to.
//! 23. A stored lock-delay or minimum hold ends no later than its lock reopens. The last tick of a
//!     lock has its deadline in the index, and records whether its run still holds the lock.
//! 24. A kept lease is held and indexed, and has neither a TTL nor a named holder.
#![no_std]
#![warn(missing_docs)]

extern crate alloc;

mod collections;
mod format;
mod invariants;
pub mod machine;
mod must_exist;
pub mod query;
mod rules;
pub mod snapshot;
mod state;
pub mod timing;
mod types;

pub use crate::rules::named;
pub use crate::state::{history, system_records};
pub use crate::types::{
    acquire_options, command, event, feature_level, ids, limits, outcome, past_wait, time,
    txn_effect,
};
