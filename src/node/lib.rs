//! A node: its configuration, and the composition root, which starts and stops all parts.

mod arrival;
mod assembly;
mod break_glass;
mod certificates;
pub mod config;
mod disk;
mod error;
mod listeners;
mod neighbours;
mod restore;
mod runtime;
mod store;
mod surfaces;
mod systemd;

pub use arrival::{FirstStart, node_id};
pub use assembly::run;
pub use error::NodeError;
pub use listeners::{api_files, peer_files};
pub use oarlock_storage::progress::RestoreStep;
pub use oarlock_storage::restore::{Given, Prepared};
pub use oarlock_storage::source::{Origin, Source, Summary};
pub use restore::{RestoreOptions, inspect, restore};
pub use runtime::block_on;

/// Here and not in the program, whose own code a first build does not optimize.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
