//! Changes the replicated records of [`identity`](crate::identity) on the leader.
//!
//! - `tokens`: creates and revokes credentials.
//! - `identities`: changes and removes identities.
//! - `issuers`, `key_refresh`: the issuers of JWTs and their signing keys.
//! - `workload_rules`: the rules that the credentials of workloads must follow.

pub(super) mod identities;
pub(super) mod issuers;
pub(super) mod key_refresh;
pub(super) mod tokens;
mod workload_rules;
