//! Clients that work on a cluster, the history of what they saw, and the rules that judge it.
//!
//! ```text
//!   workload  -->  history  -->  checker  -->  report
//!     clients        what they     the rules     a page, and the history
//!                    saw, when                   in Jepsen's form
//! ```
//!
//! These neither start nodes nor inject faults. The program beside this library does so with a cluster of its own, whose
//! nodes run on a [`machine`] each, as those of the integration tests do. `oarlock prove` leaves faults to the operator of
//! the cluster.

pub mod checker;
pub mod edn;
mod grant_facts;
pub mod history;
pub mod machine;
pub mod random;
pub mod report;
pub mod workload;
