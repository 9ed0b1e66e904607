//! Named holders: every client with the same identity and name acts as one holder.
//!
//! A pipeline needs a lock across several jobs that share no process and cannot pass a lease id.
//! Its first job acquires a *kept* lease under a name. Later jobs add *inside* leases to that
//! grant while their commands run, and the last job releases by name. A holder exists only while
//! it has a lease. [`HolderRole`] lists the kinds of leases.
//!
//! A holder is several independent processes, so the state machine decides everything that depends
//! on what the others have done:
//!
//! - **Which grant a request joins** (`anchor`, `join`). An explicit name joins any grant of the
//!   holder. An inherited name joins only a kept lease or an enclosing command, and otherwise
//!   competes like an anonymous request. A join skips the queue and freezes, and nothing else.
//! - **Which TTL applies** (`ttl`). A request about one lock never shortens the life of another,
//!   unless it explicitly sets the TTL of the holder.
//! - **What a second request does.** A request for kept leases that exist updates them (`repeat`).
//!   A retry with the same request id changes nothing (`dedup`).
//! - **What ends with the holder** (`life`), and how long those locks stay unavailable.
//!
//! `acquire` is the entry point for requests, `view` shows a holder to its clients, and `check`
//! verifies the invariants.

mod acquire;
mod anchor;
mod dedup;
mod duplicate;
mod invariants;
mod join;
mod lifecycle;
mod ttl;
mod view;

pub use crate::types::command::named::{
    AcquireExtended, AsHolder, Edit, EditTarget, HOLDER_KEY, HandOverTo, HolderAction, HolderId,
    HolderRequest, HolderRole, LeaseKind, NewEnd, NewHolderTtl, ReleaseHolder, RenewHolder,
    TakeOver, TransactAs,
};
pub use crate::types::outcome::named::{HolderLease, HolderView, HolderWait};
