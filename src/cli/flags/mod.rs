//! Flags and values that several commands share: checks, defaults and durations.

pub(super) mod checks;
pub(super) mod mode;
pub(super) mod owner;
pub(super) mod terms;
pub(super) mod time;
