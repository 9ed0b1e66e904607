//! The clients of this node: who is connected, which channels they follow, and what other nodes ask about them.

pub(super) mod peer_queries;
pub(super) mod registry;
pub(super) mod subscribe;
