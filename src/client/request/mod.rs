//! Sends one request of the HTTP API, and retries it where that is safe.
//!
//! A request without a response may or may not have been applied. Whether it is safe to send it
//! again depends on the operation, so each request has a retry policy. Idempotent requests are
//! hedged across nodes (see `transport::hedge`). All others go to one node at a time, after a
//! liveness probe, so that a dead node does not make their outcome ambiguous.
//!
//! `classify` separates final responses from failures that another node may not have. Every call
//! passes through `authenticate`, which handles a 401, and asks the call for its final error.

pub(crate) mod api_request;
pub(crate) mod authenticate;
pub(crate) mod classify;
pub(crate) mod id;
pub(crate) mod json;
pub(crate) mod leader_routing;
pub(crate) mod retry;
