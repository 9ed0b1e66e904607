//! A workload, its recorded history, and a checker of that history, in the style of Jepsen.
//!
//! This crate is internal to oarlock. Its API may change in any release.
//!
//! ```text
//! workload  ---->  history  ---->  checker  ---->  report
//! concurrent       requests,       one result      HTML page and
//! clients          responses       per rule        Jepsen EDN file
//! ```
//!
//! - [`workload`] runs clients that acquire, renew, release, abandon and read a small set of locks
//!   through the public API.
//! - [`history`] records when each operation was invoked and returned, and its outcome. A timeout
//!   is recorded as unknown, because the request may still have been applied.
//! - [`checker`] verifies that a correct lock service could have produced this history.
//! - [`report`] and [`edn`] write the results for people and for Jepsen's tools.
//!
//! The crate injects no faults, and has two users. `oarlock prove` runs the workload against an
//! existing cluster, and leaves the faults to its operator. The test program `oarlock-jepsen`
//! starts its own cluster and injects faults into it.

pub mod checker;
pub mod edn;
mod grant_facts;
pub mod history;
pub mod random;
pub mod report;
pub mod workload;
