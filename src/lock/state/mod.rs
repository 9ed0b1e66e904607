//! The data structures of the replicated state. They keep themselves consistent, but make no
//! decisions; those are in `rules/`.
//!
//! # Persisted data
//!
//! - [`tables`] owns the locks ([`lock_table`]) and the leases ([`lease`]).
//! - [`session_table`] and [`named_holder_table`] group leases under a shared lifetime.
//! - [`dedup`] maps request ids to what they created, and keeps a [`tombstone`] for each ended
//!   lease and session.
//! - [`history`] keeps ended grants and waits for display. The grants and the tombstones are stored in a
//!   [`chunked_log`].
//! - [`quota_usage`] records which account each object is charged to.
//! - [`thaw_queue`] holds the work that remains after a prefix freeze is lifted.
//! - [`system_records`] is a small key-value store for the cluster's own data.
//!
//! # Derived indexes
//!
//! These are not persisted, and are rebuilt when a snapshot is loaded:
//!
//! - [`holder_set`] and [`queue`]: the holders and the waiters of one lock.
//! - [`deadlines`] and [`deadline_heap`]: everything that expires, in deadline order.
//! - [`freeze_index`]: the freezes that cover a name.
//! - [`tombstone_index`]: tombstones by lease or session id.
//!
//! The [`overview_index`] is built by the queries that use it.
//!
//! # Change tracking
//!
//! The state is stored as key-value rows ([`row_key`]). Every change to persisted data must mark
//! its row in [`dirty_rows`]. A missing mark does not affect the running node, but loses the change
//! after a restart.

pub(crate) mod build_owners;
pub(crate) mod builds;
pub(crate) mod chunked_log;
pub(crate) mod deadline_heap;
pub(crate) mod deadlines;
pub(crate) mod dedup;
pub(crate) mod dirty_rows;
pub(crate) mod freeze_index;
pub mod history;
pub(crate) mod holder_set;
pub(crate) mod lease;
pub(crate) mod lock_table;
pub(crate) mod named_holder_table;
pub(crate) mod overview_index;
pub(crate) mod queue;
pub(crate) mod quota_usage;
pub(crate) mod row_key;
pub(crate) mod session_table;
pub mod system_records;
pub(crate) mod tables;
pub(crate) mod thaw_queue;
pub(crate) mod tombstone;
pub(crate) mod tombstone_index;
