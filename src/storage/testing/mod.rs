//! What the tests of all packages, the simulation and the fuzzer use in place of a disk, of threads and of
//! randomness. A node that serves uses none of it.
//!
//! The kit is part of this package because the unit tests here need it: a separate package would implement the traits
//! of a second copy of this one. [`manual_writer`](crate::log::manual_writer) stands beside the private parts of the log.

pub mod manual_flusher;
mod memory_files;

pub use self::memory_files::{Hooks, MemoryFiles, Survival};
pub use crate::util::random::Random;
