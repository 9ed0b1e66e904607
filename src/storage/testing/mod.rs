//! Deterministic test doubles for the disk, the background threads and randomness. The tests of all
//! packages, the simulation and the fuzzer use them; a production node does not.
//!
//! They are in this crate because its own unit tests need them: a separate crate would implement
//! the traits of a second copy of this one. The counterpart for the log,
//! [`manual_writer`](crate::log::manual_writer), is in `log` because it needs private items.

pub mod manual_flusher;
mod memory_files;
mod seeds;

pub use self::memory_files::{Hooks, MemoryFiles, Survival};
pub use self::seeds::selected_seeds;
pub use crate::util::random::Random;
