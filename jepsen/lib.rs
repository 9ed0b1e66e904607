//! The launcher of real oarlock nodes, for the `oarlock-jepsen` binary and the integration tests.
//!
//! A test takes addresses from [`ports`], describes each node with a [`config::NodeConfig`], runs it
//! on a [`machine::Machine`], and waits for it with [`poll`].
//!
//! This crate is internal to oarlock. Its API may change in any release.

pub mod config;
pub mod machine;
pub mod poll;
pub mod ports;
