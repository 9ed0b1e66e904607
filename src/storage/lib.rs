//! The disk of a node. Raft's log and vote are the durable truth; snapshots bound the log; sled is
//! a view that can be rebuilt from both at any time.
//!
//! ```text
//!  start: log facts + view + snapshots -> machine
//!  apply: machine -> writer thread -> view (sled) -> snapshots
//! ```

mod block;
pub mod blocking;
pub mod codec;
#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod crash_tests;
pub mod directory;
#[cfg(feature = "proof")]
pub mod faults;
pub mod files;
pub mod identity;
pub mod kit;
pub mod log;
pub mod machine;
mod memory_tree;
mod monitor;
pub mod mutex;
mod old_view;
pub mod options;
pub mod progress;
mod random;
pub mod reserve;
pub mod restore;
mod row_sum;
mod sled_trees;
pub mod snapshot;
pub mod snapshots;
pub mod source;
pub mod start;
pub mod starts;
mod state;
mod stopped_node;
mod tree_threads;
pub mod trees;
pub mod types;
mod view;
mod view_dirs;
mod writer;
mod writer_thread;
