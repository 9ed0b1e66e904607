//! Simulated clients. They call a node, lose connections, retry at other nodes, and report what
//! they may conclude from each reply. Without a clear reply the outcome is unknown.

mod conclude;
mod counting;
mod door;
mod holding;
mod named;
mod probe;
mod sessions;
mod ticks;
mod watcher;
mod work;

pub(crate) use door::{Doors, Outside};
pub(crate) use named::probe_by_name;
pub(crate) use probe::probe;
pub(crate) use watcher::Watcher;
pub(crate) use work::Client;
