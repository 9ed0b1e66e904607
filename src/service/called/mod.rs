//! What the node does that a client called: it identifies the caller, forwards calls to the leader, and answers from its
//! own state where that is enough. Each file adds methods to [`Service`](crate::Service), or holds a part of it.

mod addresses;
pub mod backups;
pub(super) mod call_audit;
pub(super) mod cancelled;
mod clients;
pub(super) mod forwarding;
pub(super) mod identify;
pub mod keys;
pub(super) mod lost_grants;
pub mod node_state;
pub mod pauses;
mod plans;
pub mod queue_positions;
pub mod reads;
pub mod recent_events;
pub mod repeats;
pub(super) mod streams;
mod ticks;
pub mod tokens;
pub(super) mod upcalls;
