//! Hashes, lists, sets and sorted sets.
//!
//! A structure is stored whole in one payload. Each command is a function of the decoded structure
//! and its arguments, and `edit` handles decoding and writing back.

pub(super) mod edit;
pub(super) mod hashes;
pub(super) mod lists;
pub(super) mod sorted_sets;
