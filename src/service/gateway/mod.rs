//! What the node does that a client called: it identifies the caller, forwards calls to the leader, and answers from its
//! own state where that is enough. Each file adds methods to [`Service`](crate::Service), or holds a part of it.

mod advertise;
pub(super) mod audit;
pub(super) mod authenticate;
pub mod backups;
pub(super) mod callbacks;
pub(super) mod cancellation;
mod client_queries;
pub mod duplicates;
pub(super) mod forwarding;
pub mod kv;
pub(super) mod loss_reasons;
pub mod pause_detector;
pub mod queue_positions;
pub mod reads;
pub mod recent_events;
mod schedules;
pub mod status;
pub(super) mod streams;
mod ticks;
pub mod tokens;
