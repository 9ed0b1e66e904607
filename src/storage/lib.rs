//! The disk of a node. Raft's log and vote are the durable truth; snapshots bound the log; sled is
//! a view that can be rebuilt from both at any time.
//!
//! ```text
//!  start: log facts + view + snapshots -> machine
//!  apply: machine -> writer thread -> view (sled) -> snapshots
//! ```

pub mod codec;
#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod crash_tests;
pub mod disk;
pub mod identity;
pub mod log;
pub mod options;
pub mod progress;
pub mod restore;
pub mod snapshot;
pub mod source;
pub mod starts;
pub mod state_machine;
mod state_store;
mod stopped_node;
pub mod testing;
pub mod types;
mod util;

pub use self::util::{blocking, mutex};
