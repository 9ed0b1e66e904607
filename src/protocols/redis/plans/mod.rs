//! Translates a command on keys to a plan: a write, a read or a read-modify-write. `table` lists
//! the commands, and `commands` parses their arguments.

pub(super) mod commands;
pub(super) mod compute;
pub(super) mod plan;
pub(super) mod table;
