//! Sends an acquire, waits for its grant, and cleans up if the caller stops waiting.
//!
//! An acquire differs from other requests in two ways. It can wait for hours, through failures of
//! nodes. And if the caller never sees the response, the cluster may have granted a lock that
//! nobody releases. Both problems have the same solution: every attempt has the same request id, so
//! a retry keeps the queue position or returns the original grant.
//!
//! ```text
//!  route ─┬─> single_lock ─┬─> validation ─> local_wait ─> cluster_wait ─> node
//!         └─> multi_lock ──┘
//! ```
//!
//! - `route` chooses between the two endpoints. `single_lock` and `multi_lock` have their public
//!   methods, and compute the local lease deadline of a grant.
//! - `validation` rejects invalid names and sizes without a request.
//! - `local_wait` queues the acquire in the process while no connection is free for its wait.
//! - `cluster_wait` waits in the cluster's queue, on an event stream.
//! - `cleanup` leaves the queue and releases the grant of a cancelled acquire.
//! - `self_conflict` explains a rejection if this process holds the lock itself.

pub(crate) mod cleanup;
pub(crate) mod cluster_wait;
pub(crate) mod id_source;
pub(crate) mod local_wait;
pub(crate) mod multi_lock;
pub(crate) mod route;
pub(crate) mod self_conflict;
pub(crate) mod single_lock;
pub(crate) mod validation;
