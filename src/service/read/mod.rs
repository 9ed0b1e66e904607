//! Reads of the local state machine, shared by the gateway and the leader.
//!
//! These functions give no consistency guarantee by themselves. The leader makes a read
//! linearizable by waiting for a read barrier first; the gateway uses them directly for stale
//! reads. `queries` maps each query to the state machine, and `chunked` splits long scans so that
//! they do not block writes.

pub(crate) mod chunked;
pub(crate) mod queries;
