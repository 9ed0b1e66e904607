//! The commands for authentication, permissions and quotas.
//!
//! `tokens` and `issuers` define who may do what, `pki` issues certificates, and `offboard` removes
//! a team. `whoami` and `id_token` show the caller's own credential, and `usage` shows how close
//! each identity is to its quotas.

pub(crate) mod id_token;
pub(crate) mod issuers;
pub(crate) mod offboard;
pub(crate) mod pki;
mod renewal_reminder;
pub(crate) mod tokens;
pub(crate) mod usage;
pub(crate) mod whoami;
