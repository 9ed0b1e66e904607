//! Flags and value parsers that multiple commands share.

pub(super) mod acquire_options;
pub(super) mod date_time;
pub(super) mod duration;
pub(super) mod holder;
pub(super) mod mode;
pub(super) mod parsers;
pub(super) mod warning;
