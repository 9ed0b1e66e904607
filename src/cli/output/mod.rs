//! What commands print: failures with their exit codes, refusals, log lines, tables, dates, and the texts of other users.

pub(super) mod error;
pub(super) mod escape;
pub(super) mod names;
pub(super) mod rejection;
pub(super) mod screen;
pub(super) mod stderr;
pub(super) mod table;
pub(super) mod time_format;
