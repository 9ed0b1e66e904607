//! The syntax of the golden scripts. `parse` converts a line to a command, and `show` formats
//! outcomes, events and query results as lines. Ids are small integers. Timestamps, and durations
//! in the output, are in milliseconds.

pub(crate) mod parse;
pub(crate) mod show;
