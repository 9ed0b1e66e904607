//! Turns a command on keys into its plan: a write, a read or a computation. `table` lists the commands.

pub(super) mod commands;
pub(super) mod compute;
pub(super) mod plan;
pub(super) mod table;
