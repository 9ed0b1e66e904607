//! What the tests of all packages, the simulation and the fuzzer use in place of a disk, of threads and of
//! randomness. A node that serves uses none of it.
//!
//! The kit is part of this package because the unit tests here need it: a separate package would implement the traits
//! of a second copy of this one. [`stepped_log`](crate::log::stepped_log) stands beside the private parts of the log.

mod memory_files;
pub mod stepped_view;

pub use self::memory_files::{Hooks, MemoryFiles, Survival};
pub use crate::random::Random;
