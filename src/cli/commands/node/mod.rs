//! The commands that work on a node's own host: they run nodes (`serve`, `dev`), check that the
//! local node is ready, and verify its audit log.
//!
//! None of them uses `--endpoint` or the caller's credentials.

pub(crate) mod audit;
pub(crate) mod dev;
pub(crate) mod ready;
pub(crate) mod serve;
