//! Named holders, since level 6: every client that comes with the same identity and name is the same holder.
//!
//! A holder exists only while it has a lease. Its leases have one of three [`Role`]s. All its leases on one lock have the same
//! mode and share one grant, so a holder never waits for itself.
//!
//! | file | subject |
//! |---|---|
//! | `acquire` | requests by name |
//! | `repeat` | requests for kept leases that exist |
//! | `join` | more leases on the grant of a holder |
//! | `life` | renewal, release and expiry of a holder |
//! | `view` | a holder as its clients see it |
//! | `check` | the invariants |

mod acquire;
mod check;
mod join;
mod life;
mod repeat;
mod view;

pub use crate::command::named::{
    AcquireWith, AsHolder, Edit, EditTarget, HOLDER_KEY, HandOverTo, HolderId, LeaseKind, NewEnd,
    NewHolderTtl, ReleaseHolder, RenewHolder, Role, TakeOver, TransactAs,
};
pub use crate::outcome::named::{HolderLease, HolderView, HolderWait};
