//! Starts and stops real oarlock nodes, for the `oarlock-jepsen` binary and the integration tests.
//!
//! This crate is internal to oarlock. Its API may change in any release.

pub mod machine;
