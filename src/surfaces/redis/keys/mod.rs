//! Keys as locks: their values, the steps that change them, and the replies to reads and writes.

pub(super) mod answer;
pub(super) mod look;
pub(super) mod space;
pub(super) mod steps;
pub(super) mod value;
