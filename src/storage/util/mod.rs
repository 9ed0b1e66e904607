//! Small helpers for threads and randomness that are not specific to any storage format.

pub mod blocking;
pub(crate) mod monitor;
pub mod mutex;
pub(crate) mod random;
