//! The handlers, one file for each subject, and what they share: `command` and `named` make the command of a request,
//! `grant` its answer, `wait`, `sse` and `lines` its stream.

pub(super) mod backup;
pub(super) mod command;
pub(super) mod dry_run;
pub(super) mod edits;
pub(super) mod freezes;
pub(super) mod frequent;
pub(super) mod grant;
pub(super) mod hold;
pub(super) mod holders;
pub(super) mod leases;
pub(super) mod lines;
pub(super) mod locks;
pub(super) mod many;
pub(super) mod members;
pub(super) mod named;
pub(super) mod node;
pub(super) mod overview;
pub(super) mod plans;
pub(super) mod records;
pub(super) mod sessions;
pub(super) mod sse;
pub(super) mod ticks;
pub(super) mod tokens;
pub(super) mod wait;
pub(super) mod watch;
