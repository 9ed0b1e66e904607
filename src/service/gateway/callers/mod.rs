//! Identifies the caller of each request, and applies the rules that depend on the caller.
//!
//! - `authenticate`, `workloads`: turn an access token, a certificate or a JWT into a caller.
//! - `catch_up`: waits for the leader's state before an unknown token or lease is rejected.
//! - [`continuation`]: limits an expired JWT to the work that it has started.
//! - [`upkeep`]: exempts renewals and releases from the rate quota.
//! - `audit`: reports the caller's requests to the audit log.

pub(crate) mod audit;
pub(crate) mod authenticate;
pub(crate) mod catch_up;
pub mod continuation;
pub mod upkeep;
pub(crate) mod workloads;
