//! Represents Redis keys as locks: value encoding, transaction operations, the overlay for
//! read-modify-write commands, and the replies to reads and writes.

pub(super) mod large_value;
pub(super) mod overlay;
pub(super) mod read_reply;
pub(super) mod txn_ops;
pub(super) mod upkeep;
pub(super) mod value;
pub(super) mod write_reply;
