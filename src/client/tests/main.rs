//! Integration tests of the client. They share one binary, so that they are linked once and run
//! concurrently. `wait_budget.rs` changes a limit of its process, and has a binary of its own.

mod applications;
mod cluster_id;
#[cfg(feature = "tower")]
mod fence;
mod guard;
mod shared;
mod silent_nodes;
