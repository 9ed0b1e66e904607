//! General-purpose containers that avoid latency spikes.
//!
//! The state machine may hold ten million leases, and a node serves no client while it applies a
//! command. A `Vec` or a standard hash table of that size occasionally copies all its items to
//! grow, which would stall every client. The containers here grow in small steps instead:
//!
//! - [`block_vec`] and [`block_deque`] are a vector and a FIFO queue made of fixed-size blocks that
//!   never move.
//! - [`slab`] stores items under small integer slot ids. Leases and locks refer to each other by
//!   slot id, which saves a lookup by name or id.
//! - [`id_map`] is a hash map for random ids that adds one bucket at a time.
//! - [`sorted_index`] is a compact ordered index for keys that are stored elsewhere.
//!
//! Slot ids and bucket order depend on the history of the process, so they differ between a node
//! that applied the whole log and one that loaded a snapshot. They must never influence an outcome,
//! an event or a row.
//!
//! Nothing in this module depends on the lock rules.

pub(crate) mod block_deque;
pub(crate) mod block_vec;
pub(crate) mod id_map;
pub(crate) mod slab;
pub(crate) mod sorted_index;
