//! How commands reach a cluster: endpoints and identity, why no node answers, and the wait for locks.

pub(super) mod caller;
pub(super) mod ci_build;
mod ci_env;
pub(super) mod diagnosis;
pub(super) mod feature_level;
pub(super) mod global_args;
pub(super) mod holder;
pub(super) mod legacy;
pub(super) mod probe;
pub(super) mod waiting;
