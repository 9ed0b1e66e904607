//! The clients of this node: who is connected, which channels they follow, and what other nodes ask about them.

pub(super) mod questions;
pub(super) mod registry;
pub(super) mod subscribe;
