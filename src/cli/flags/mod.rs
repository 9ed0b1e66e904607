//! Flags and values that several commands share: checks, defaults and durations.

pub(super) mod checks;
pub(super) mod holder;
pub(super) mod mode;
pub(super) mod terms;
pub(super) mod time;
