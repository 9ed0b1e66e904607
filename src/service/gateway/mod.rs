//! The gateway: the half of the service that runs on the node to which a client is connected.
//!
//! Clients may connect to any node. The gateway authenticates the client, forwards its requests to
//! the leader, retries them across leader changes, and serves from the local state whatever does
//! not need the leader. Each module adds methods to [`Service`](crate::Service) or defines one of
//! its fields.
//!
//! - [`callers`]: identifies the caller, applies its rate quota and records its requests.
//! - [`forwarding`]: deadlines, leader discovery, retries and ambiguous failures. Start here.
//! - [`kv`]: read-modify-write transactions for Redis, Terraform and Tracker.
//! - [`pipelines`]: slows the connections that send more commands than the cluster can commit.
//! - [`reads`]: reads of the local state, which may be stale.
//! - [`streams`]: watches and other long-lived streams.
//! - [`admin`]: the requests of operators, and the status of the node.
//! - [`work_pool`]: scripts, compression and searches, which must not delay Raft.
//! - `callbacks`: receives applied entries and forwarded requests from the replicator.

pub mod admin;
mod callbacks;
pub mod callers;
pub mod forwarding;
pub mod kv;
pub mod pipelines;
pub mod reads;
pub mod streams;
pub mod work_pool;
