//! The lock semantics: one module per feature, each adding methods to
//! [`Machine`](crate::machine::Machine). The crate documentation summarizes the rules.
//!
//! # The life of a lease
//!
//! ```text
//! command -> acquire_request -> acquire -> decision -+-> granted -> release (renew, end)
//!                                                    |      ^             |
//!                                                    |      |             v
//!                                                    +-> queued <--- grant_waiters, next_waiter
//!                                                    +-> rejected
//! ```
//!
//! [`acquire_request`] validates an acquire. [`acquire`] deduplicates the request and
//! executes the [`decision`]. [`release`] ends a lease for any cause, after which
//! [`grant_waiters`] grants the lock to the waiter that [`next_waiter`] selects. Read these six
//! modules first.
//!
//! The other modules add features:
//!
//! - Lifetimes: [`sessions`], [`named`], [`detach`], [`edit`], [`failure`].
//! - Ways to acquire: [`multi_lock`], [`reacquire`], [`handover`], [`take_over`], [`txn`],
//!   [`ticks`].
//! - Conditions that block a grant: [`lock_delay`], [`min_hold`], [`freezes`], [`build_order`],
//!   [`deadlock`], [`quotas`].
//! - Per-lock data: [`values`], [`permit_limit`].
//!
//! # Conventions
//!
//! - There is no rollback, so a rule runs all its checks before it modifies the state.
//! - A rule that removes a lease or reopens a lock must call `grant_waiters` before the command
//!   ends. That call also removes a lock that has become idle.
//! - Old log entries must always produce the same result. A change of behaviour is therefore
//!   guarded by a predicate of [`Rules`](crate::types::level_rules::Rules), and the old branch
//!   stays.
//! - A rule changes the state only through the operations of [`machine`](crate::machine), which
//!   maintain the counters, indexes, accounts and dirty rows.
//! - A lookup that cannot fail is marked with [`must_exist`](crate::must_exist), or is a call of
//!   `live_lease`. Any other lookup may fail.

pub(crate) mod acquire;
pub(crate) mod acquire_request;
pub(crate) mod build_order;
pub(crate) mod deadlock;
pub(crate) mod decision;
pub(crate) mod detach;
pub(crate) mod edit;
pub(crate) mod ended_waits;
pub(crate) mod failure;
pub(crate) mod freezes;
pub(crate) mod grant_waiters;
pub(crate) mod handover;
pub(crate) mod lock_delay;
pub(crate) mod min_hold;
pub(crate) mod multi_lock;
pub mod named;
pub(crate) mod next_waiter;
pub(crate) mod permit_limit;
pub(crate) mod quotas;
pub(crate) mod reacquire;
pub(crate) mod release;
pub(crate) mod sessions;
pub(crate) mod take_over;
pub(crate) mod ticks;
pub(crate) mod txn;
pub(crate) mod values;
