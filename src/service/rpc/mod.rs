//! The requests, responses and errors of the service.
//!
//! Every protocol translates its client's request into an [`RpcRequest`](messages::RpcRequest). The
//! same value is executed locally on the leader, or serialized and forwarded to it, so a request
//! behaves the same at every node.
//!
//! A request has one of three kinds of result:
//!
//! - An outcome, which may be a rejection by the state machine, such as a held lock.
//! - A [`ServiceError`](error::ServiceError) that means "not applied". Any such request can be
//!   retried.
//! - A `ServiceError` that means "may have been applied". A retry is safe only if the request is
//!   idempotent or has a request id.
//!
//! Nodes of different releases exchange these types during a rolling upgrade. Their bincode
//! encoding must therefore stay compatible, and each request declares the feature level that a node
//! needs to decode it.
//!
//! - [`messages`], [`error`], [`alarm`]: the types on the wire.
//! - [`typed`]: builders that pair a request with the type of its response.
//! - [`batch`]: splits the response to a batch of commands.
//! - [`command_info`]: the permission, retry policy and audit name of each command.
//! - `request_info`: the same for each request, with its feature level.
//! - [`disconnect_policy`]: the rule that keeps a late request from harming the next holder.

pub mod alarm;
pub mod batch;
pub mod command_info;
pub mod disconnect_policy;
pub mod error;
pub mod jwt_errors;
pub mod messages;
pub(crate) mod request_info;
pub mod typed;
