//! Sends one acquire, waits for its grant, and cancels it if the caller stops waiting.
//!
//! An acquire differs from other requests in two ways. It can wait for hours, through failures of
//! nodes. And if the caller never sees the response, the cluster may have granted a lock that
//! nobody releases. Both problems have the same solution: every attempt has the same request id, so
//! a retry keeps the queue position or returns the original grant.
//!
//! The steps have the same names in all four libraries:
//!
//! ```text
//!  acquire_loop             acquires again after a late grant or a lost queue position (in `lock`)
//!    send_acquire           sends one request ID, within the budget of wait connections
//!      wait_locally         polls while the process has no wait connection to spare
//!      wait_in_cluster      waits in the queue, if at all, and fails over when its event stream breaks
//!      confirm_rejection    makes a rejection final while another copy is unresolved
//!  cancel_acquire           undoes the request of a caller that has given up
//! ```
//!
//! Between the first two, `route` chooses the endpoint. `single_lock` and `multi_lock` have their public
//! methods, and compute the local lease deadline of a grant. `validation` rejects invalid names and
//! sizes without a request, and `self_conflict` explains a rejection if this process holds the lock.

pub(crate) mod cancellation;
pub(crate) mod cleanup;
pub(crate) mod cluster_wait;
pub(crate) mod confirmation;
pub(crate) mod encoded;
pub(crate) mod id_source;
pub(crate) mod local_wait;
pub(crate) mod multi_lock;
pub(crate) mod route;
pub(crate) mod self_conflict;
pub(crate) mod send;
pub(crate) mod single_lock;
pub(crate) mod validation;
