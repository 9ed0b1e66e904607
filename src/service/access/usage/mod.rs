//! Combines the [`accounts`](crate::identity::accounts) of a node with the replicated state.
//!
//! - `limits`: the cluster-wide limits of replicated resources.
//! - [`report`]: usage and quotas by identity, for `oarlock usage` and the metrics.

pub(crate) mod limits;
pub mod report;
