//! Hashes, lists, sets and sorted sets. Each command is a function of the present structure and its arguments.

pub(super) mod edit;
pub(super) mod hashes;
pub(super) mod lists;
pub(super) mod sorted_sets;
