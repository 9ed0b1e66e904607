//! Who a client is, what it may do, and how much it may use.
//!
//! An *identity* is the name of one or more credentials. A request passes through these modules
//! from left to right:
//!
//! ```text
//!  token, certificate --> auth ------+
//!                                    +--> access --> accounts
//!  JWT -----------------> workload --+
//! ```
//!
//! - [`auth`]: credentials and permissions, as plain data.
//! - [`workload`]: the verification of the JWTs of CI jobs and pods.
//! - [`access`]: the authenticated caller, and the authorization of its requests.
//! - [`accounts`]: each identity's usage of shared resources, and its quotas.
//! - `stored`: reads the identities' settings from the replicated state.
//! - [`usage`]: the reports of that usage for operators.
//!
//! Both halves of the service use these modules. `gateway::callers` applies them to the requests of
//! a node's clients, and `leader::identity` changes the replicated records that they read.

pub mod access;
pub mod accounts;
pub mod auth;
pub(crate) mod stored;
pub mod usage;
pub mod workload;
