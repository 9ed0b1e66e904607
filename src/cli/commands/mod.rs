//! The commands, with one module per command or group of commands. `oarlock run` is in the sibling
//! module `run`.

pub(super) mod acquire;
pub(super) mod audit;
pub(super) mod backup;
mod backup_dir;
pub(super) mod bench;
pub(super) mod completions;
pub(super) mod dev;
pub(super) mod doctor;
pub(super) mod fence;
pub(super) mod force_transfer;
mod freeze_apply;
mod freeze_file;
pub(super) mod freeze_schedule;
pub(super) mod freezes;
pub(super) mod graph;
pub(super) mod history_value_session;
pub(super) mod inspect;
pub(super) mod list;
pub(super) mod lock_unlock;
pub(super) mod members;
pub(super) mod notify;
mod persistent;
pub(super) mod pki;
pub(super) mod prove;
pub(super) mod ready;
pub(super) mod renew_release;
mod renewal_reminder;
pub(super) mod restore;
pub(super) mod serve;
pub(super) mod status;
mod tables;
pub(super) mod timeline;
pub(super) mod tokens;
pub(super) mod watch;
pub(super) mod whoami;
pub(super) mod why;
