//! The rules of oarlock's locks: a pure, deterministic machine.
//!
//! ```text
//!   log entry {level, wall_ms, [(at, command), …]}
//!        │
//!        ▼ machine::Machine::apply
//!   for each command:  clock = max(clock, at) ─ end what is due ─ forget what is old ─ run it
//!        │                         │                                     │
//!        ▼                         ▼                                     ▼
//!   outcomes (answer callers)   events (wake waiters and watchers)   changed rows (are stored)
//! ```
//!
//! The core reads no clock and has no randomness, no input or output, no floating point and no hash
//! order: ids and time come in with the entry. `apply` is total: it applies whatever decodes and
//! never panics. It only rejects an entry of an unknown level, and then the node halts.
//! [`level::LEVEL`] lists what each level changed. P1 to P10 are the promises of
//! `docs/guarantees.md`.
//!
//! # Terms
//!
//! A *lock* is a name that is held, waited for, closed, or carries a value; a free one is
//! forgotten. A *lease* is one claim on one lock: it *waits* in the lock's queue, or it is *held*,
//! and then it *ends*. A held lease has a *grant* with a *token*. A *session* keeps leases alive
//! that have no deadline of their own. A waiter is *attached* until its connection is known to be
//! gone; after that it is *detached*. A grant to a detached waiter, or of several locks to any
//! waiter, is *unclaimed* until the waiter attaches, repeats its request, or renews. *Lease time* is the replicated clock. What ended is
//! *remembered* for a while. *Terms* are what a request asks for besides its locks.
//!
//! # The rules
//!
//! - **Advance.** The clock never goes back. Before each command, what is due ends in (deadline,
//!   id) order, leases before sessions: at most `EXPIRIES_PER_ADVANCE_MAX` leases before an
//!   `Advance`, at most `EXPIRIES_PER_COMMAND_MAX` before any other command. The rest stays held
//!   and can be renewed. A session ends whole; if it is the first that is due, an `Advance` ends it
//!   whatever its size. These ends, and the grants that follow, carry the clock after the move.
//! - **Acquire.** Granted at once if the lock's holders and the queue leave room. Otherwise
//!   rejected if the caller does not wait, else queued. No client overtakes another (P8). A request
//!   with a known request id or lease id is a *repeat* if it asks for the same, and is answered
//!   from the present state (P7); if it asks for something else it is rejected. A rejection is not
//!   remembered.
//! - **Settle.** After a lease has left a lock, the next waiters are granted as long as the
//!   holders leave room: one exclusive, or shared ones up to the next exclusive. One step lets in a
//!   few: `GRANTS_PER_ADVANCE_MAX` at an `Advance`, `GRANTS_PER_COMMAND_MAX` at any other command.
//!   The others keep their places, and the next `Advance` continues with them.
//! - **Permits.** Holders may have some of a limit that all of them name. While permits are held or waited for, a request
//!   with another limit is rejected unless it may wait; then it joins the queue, and its limit counts for all. Small requests do
//!   not overtake a large one (P8).
//! - **Lock-delay.** A lock whose holder expired stays closed for the lease's lock-delay. A lock
//!   whose holder was forced out stays closed for as long as that relies on the lease, unless the command
//!   names another time. While the lock is closed no request is granted and waiters keep their
//!   places; then the queue settles. A later lock-delay never shortens an earlier one, with one
//!   exception: a force release of all holders sets the time that it names, and zero opens the
//!   lock. A force release that names the newest grant of a lock without holders does the same. A
//!   grant that ends unclaimed closes nothing, because no client knew of it. A closed lock counts as
//!   a lease towards `LEASES_MAX` and the quota of the account that lost it.
//! - **Values.** The holder of a lock may write its value. The value outlives the grant until it
//!   is written again or deleted, and carries the token under which it was written.
//! - **Records** belong to the cluster itself, not to a lock. They are changed by compare and set
//!   alone, and appear in no list, watch or history.
//! - **History.** Ended grants are kept in one bounded ring. No rule reads it.
//! - **Freezes** are shared leases on names that no client can choose: `\u{1}` and the lock or prefix that is covered. No
//!   request is granted a covered lock unless it passes the freeze; holders and places in queues stay. Others pass over
//!   waiters that a freeze keeps out of any of their locks. When a freeze ends, its lock settles, and the locks below a
//!   prefix do so part by part at each `Advance`.
//! - **Builds.** A request with a build ends waiting requests with older ones, and takes the best of their places. It ends
//!   none that overrides, or that passes a freeze which keeps out the new one. Once a grant is claimed, its lock remembers
//!   the build, ends the older ones that still wait, and rejects others. Holders are left alone.
//! - **Priority.** First in a queue are requests that pass all freezes, then the others by priority; equal ones by their
//!   position in the log. While a freeze covers the lock, those that pass it go first.
//! - **Hold limits.** A grant ends after its longest hold, however often it is renewed. When it has ended before its
//!   shortest hold, what it had stays taken for the rest of that: an exclusive lock closes, and a shared hold or a permit
//!   passes to a *placeholder*, a grant that ends by itself.
//! - **One of several.** Such a request waits in all its queues, and leaves the others when it is granted one lock. One
//!   for a number of them gets that many in one step, once it is next at as many.
//! - **Re-acquire.** A session that holds a lock may take it again in the same mode, past the
//!   queue. That adds a lease to the same grant and token; the grant ends with its last lease.
//! - **Several locks** of one request are granted in one step, with consecutive tokens. If they
//!   have to wait, they wait in all queues from one position of the log, and none of them is held
//!   before the others. An attach then claims all of them, or none if one has ended; until
//!   then, a release of one ends all.
//! - **Transactions** change leases that hold with a payload, for clients that know a lock by
//!   name and payload: all steps run if every lock is as expected, else none. Another payload
//!   overwrites a grant past the queue; a write may shorten the TTL.
//! - **Hand-over.** The holder ends its grant, and the grant of its successor begins in the same
//!   step.
//! - **Named holders.** A holder is an identity and a name, and exists while it has a lease. *Kept*
//!   leases outlive their client and end with the holder's TTL, *inside* leases belong to one command,
//!   and *bound* leases hold with a payload. [`named`] has the rules.
//! - **Ticks.** A lock remembers when the last run of a scheduled job started, and rejects other
//!   starts of the same tick. It is not closed in between.
//! - **Take-over.** The request goes to the front of the queue, and the holders end as by a force release. A request that is
//!   rejected ends no grant, and one whose wait would run out while the lock is closed is rejected.
//! - **Edits** change the longest hold or the reason of a lease. Its token stays, and a hand-over keeps the new end.
//! - **Deadlock.** A wait or hand-over of a session or a named holder that would close a cycle of waits is
//!   rejected.
//! - **Detached waiters** keep their place for their grace. If they are granted the lock in that
//!   time, they hold it for a grace counted from the grant, or their TTL if that is shorter, until
//!   they claim it.
//! - **Renewal** never shortens (P3). A renewal of a session's lease renews the session.
//! - **Release** is keyed by the lease id and may be repeated. A force release ends grants, not
//!   waiters.
//! - **Sessions.** When a session ends, all its leases and places in queues end first, then the
//!   queues settle: nothing is granted to a session that is ending.
//! - **Memory.** Ends with a request id are kept for at least `ANSWER_KEPT_MS` of lease time; if
//!   `ANSWERS_MAX` are kept, new request ids are rejected. Ends without a request id are kept as
//!   long, but make room for newer ones. An `Advance` forgets them unless it has just ended a large session; if the
//!   memory is full, every command forgets a few.
//!
//! # Invariants
//!
//! [`machine::Machine::check`] checks them; scripts, the model and the simulation do so after every
//! step.
//!
//! 1. The holders of a lock are one exclusive lease, or any number of shared ones, or leases whose
//!    permits together are within the limit that all of them name, unless a request has changed it (P1).
//! 2. Tokens only grow: none is above the ceiling, each lock's newest is its `last_token`, and none
//!    is ever given twice (P2).
//! 3. A lock that is remembered is held, waited for, closed, carries a value, or knows a build.
//! 4. A lease either holds, and its lock says so, or is in its lock's queue once. It knows the
//!    place of its lock, which has a name.
//! 5. The first waiter that no freeze keeps out could not hold beside the holders, unless the lock is
//!    closed, no token is left, or the lock is put off until an `Advance` (P4, P8).
//! 6. A session and its leases know each other.
//! 7. Each lease and each session has at most one deadline in the index, and it is the current one;
//!    a held lease's own deadline is never before its last renewal plus its TTL (P3), unless it holds
//!    with a payload, or is an inside lease that the maximum hold time of its grant limits.
//! 8. The request id of a live or remembered lease or session leads to it and nothing else (P7).
//! 9. No lease or session is both live and remembered as ended. Ends are remembered in the order in
//!    which they happened, indexed, in full chunks except the last.
//! 10. Every bound of [`limits`] is kept; leases and closed locks share one.
//! 11. The rows are the state: drained changes add up to the image, and a machine made of the image
//!     goes on like the one that wrote it (by test, not by `check`).
//! 12. All claims for permits of one lock, held or waiting, name the same limit, unless a request has changed it.
//! 13. A closed lock has its reopening in the index; a value's token was granted to its own lock.
//! 14. A request for several locks waits in all their queues. Its first lease has the deadline and
//!     is attached or detached.
//! 15. A grant that is held by several leases is held by one session or named holder, in one mode, and its lowest
//!     lease id stands among the holders.
//! 16. No record has a revision above the last one given, and no two have the same.
//! 17. A lease with a payload holds its lock alone, and has neither session nor request id. It has a
//!     deadline if the last TTL that was asked for is not *never*.
//! 18. Whatever counts for an account exists, and the account's counters are its number.
//! 19. A lock knows the build of each request that waits for it with one, and the end of the memory of its newest build
//!     is in the index.
//! 20. A named holder has a lease that is not bound, and knows all its leases. Its deadline is in the index.
//! 21. Apart from inherited leases, the leases of a holder on one lock have one mode and one grant.
//!     At most one claimed lease is kept. No request waits although it could join all its locks.
//! 22. No bound lease outlives what it was bound to.
//! 23. A stored lock-delay or minimum hold ends no later than its lock opens. The last tick of a
//!     lock has its deadline in the index, and knows whether its run still holds the lock.
#![no_std]
#![warn(missing_docs)]

extern crate alloc;

mod collections;
mod invariants;
pub mod machine;
pub mod query;
mod rules;
pub mod snapshot;
mod state;
mod types;

pub use crate::rules::named;
pub use crate::state::{history, system_records};
pub use crate::types::{
    acquire_options, command, event, feature_level, ids, limits, outcome, time, txn_effect,
};
