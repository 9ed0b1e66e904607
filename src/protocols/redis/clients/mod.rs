//! Tracks the Redis clients of this node and their subscriptions, and serves queries about them
//! from other nodes.

pub(super) mod peer_queries;
pub(super) mod pop_queues;
pub(super) mod registry;
pub(super) mod subscribe;
mod topic;
