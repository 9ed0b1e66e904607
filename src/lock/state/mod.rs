//! Module.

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
pub(crate) mod queue;
pub(crate) mod quota_usage;
pub(crate) mod row_key;
pub(crate) mod session_table;
pub mod system_records;
pub(crate) mod tables;
pub(crate) mod thaw_queue;
pub(crate) mod tombstone_index;
