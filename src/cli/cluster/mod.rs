//! How commands reach a cluster: endpoints and identity, why no node answers, and the wait for locks.

pub(super) mod caller;
pub(super) mod deployment;
pub(super) mod diagnosis;
pub(super) mod holder;
mod job;
pub(super) mod legacy;
pub(super) mod level;
pub(super) mod probe;
pub(super) mod target;
pub(super) mod waiting;
