//! Keys as locks: their values, the steps that change them, and the replies to reads and writes.

pub(super) mod write_reply;
pub(super) mod read_reply;
pub(super) mod overlay;
pub(super) mod steps;
pub(super) mod value;
