//! Output formatting: errors and exit codes, stderr logging, tables, times, and the escaping of
//! untrusted text.

pub(super) mod advice;
pub(super) mod error;
pub(super) mod escape;
pub(super) mod owners;
pub(super) mod rejection;
pub(super) mod screen;
pub(super) mod stderr;
pub(super) mod table;
pub(super) mod time_format;
