//! Integration tests that run real `oarlock` processes with real disks and sockets.
//!
//! All tests are in one binary, so that they are linked once and can share a cluster. Select a
//! group by its module path, as in `cargo test --test it cluster::members::`.
//!
//! # Fixtures
//!
//! `Cluster::shared()` returns a three-node cluster that many tests use concurrently. It suits
//! tests that only work with their own lock names. A test that kills nodes, needs special settings
//! or changes cluster-wide state starts a dedicated cluster with `Cluster::start()`. The fixtures
//! are in [`support`].
//!
//! # Timing
//!
//! Tests must pass on slow hosts. They poll for a condition with `eventually` instead of sleeping,
//! and timeouts only prevent a failing test from hanging.
//!
//! # Prerequisites
//!
//! Some tests need external programs or root privileges, and return early if these are missing.
//! With `OARLOCK_TESTS_COMPLETE` set, as in CI, they fail instead. See [`support::requires`].

#![expect(
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "node ids are small, tests may block while they poll, and failures print node logs"
)]

mod api;
mod cli;
mod cluster;
mod deploy;
mod docs;
mod monitoring;
mod protocols;
mod security;
mod support;
