//! Named holders: all clients with the same identity and name act as one holder.
//!
//! A pipeline needs a lock across multiple jobs that share no process and cannot pass on a lease
//! id. Its first job acquires a *persistent* lease under a name. Later jobs add *command-scoped*
//! leases to that grant while their commands run, and the last job releases by
//! name. A holder exists only while it has a lease. [`HolderRole`] lists the kinds of leases.
//!
//! A holder consists of independent processes, so the state machine decides everything that depends
//! on what the others have done:
//!
//! - **Which grant a request joins** (`anchor`, `join`). An explicit name joins any grant of the
//!   holder. An inherited name joins only a persistent lease or an enclosing command, and otherwise
//!   competes like an anonymous request. A join bypasses the queue and freezes, and nothing else.
//! - **Which TTL applies** (`ttl`). A request for one lock never shortens the lifetime of another,
//!   unless it explicitly sets the TTL of the holder.
//! - **What a second request does.** A request for persistent leases that exist updates them
//!   (`duplicate`). A retry with the same request id changes nothing (`dedup`).
//! - **What ends with the holder** (`lifecycle`), and how long those locks stay unavailable.
//!
//! `acquire` is the entry point for requests, `view` describes a holder to its clients, and
//! `invariants` checks the state.

mod acquire;
mod anchor;
mod dedup;
mod duplicate;
mod invariants;
mod join;
mod lifecycle;
mod ttl;
mod view;

pub(crate) use lifecycle::release_outcome;
pub use view::{HolderEntry, LeaseLimits};

pub use crate::types::command::named::{
    AsHolder, Edit, EditTarget, HOLDER_KEY, HolderId, HolderRole, LeaseKind, NewEnd, NewHolderTtl,
    ReceivingHolder, ReleaseHolder, RenewHolder, TakeOver,
};
pub use crate::types::outcome::named::{HolderLease, HolderView, HolderWait};
