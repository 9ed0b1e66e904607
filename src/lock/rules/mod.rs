//! Module.

pub(crate) mod acquire;
pub(crate) mod admission;
pub(crate) mod builds;
pub(crate) mod deadlock;
pub(crate) mod detach;
pub(crate) mod edit;
pub(crate) mod freezes;
pub(crate) mod grant_waiters;
pub(crate) mod handover;
pub(crate) mod lock_delay;
pub(crate) mod lock_request;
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
