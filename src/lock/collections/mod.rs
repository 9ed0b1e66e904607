//! Module.

pub(crate) mod block_deque;
pub(crate) mod block_vec;
pub(crate) mod id_map;
pub(crate) mod slab;
