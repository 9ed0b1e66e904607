//! `oarlock backup`, which downloads the state of a running cluster, and `oarlock restore`, which
//! prepares a data directory from it while the node is stopped.

pub(crate) mod backup;
mod backup_dir;
pub(crate) mod restore;
mod restore_access;
