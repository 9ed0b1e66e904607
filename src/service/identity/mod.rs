//! Who a client is, what it may do, and how much it may use.
//!
//! An *identity* is the name of one or more credentials. These modules define it without reference
//! to requests or to the replicated state, so that the messages between nodes can contain their
//! types. [`access`](crate::access) enforces their rules for each request.
//!
//! - [`auth`]: credentials and permissions.
//! - [`workload`]: the verification of the JWTs of CI jobs and pods.
//! - [`accounts`]: each identity's usage of shared resources, and its quotas.

pub mod accounts;
pub mod auth;
pub mod workload;
