//! The gateway: the half of the service that runs on the node to which a client is connected.
//!
//! Clients may connect to any node. The gateway authenticates the client, forwards its requests to
//! the leader, retries them across leader changes, and serves from the local state whatever does
//! not need the leader. Each module adds methods to [`Service`](crate::Service) or defines one of
//! its fields.
//!
//! Requests that go to the leader:
//!
//! - `authenticate`, `workloads`, `audit`: identify the caller and record its requests.
//! - [`continuation`]: limits an expired JWT to the work that it has started.
//! - [`upkeep`]: exempts renewals and releases from the rate quota.
//! - `catch_up`: waits for the leader's state before an unknown token or lease is rejected.
//! - `forwarding`: deadlines, leader discovery, retries and ambiguous failures. Start here.
//! - `cancellation`: stops the writes of clients that have disconnected.
//! - `conditions`: restricts a forwarded write by name to the grant that this node has read.
//! - `closed_clients`: shortens the grace period of a waiter whose client has exited.
//! - [`kv`]: read-modify-write transactions for Redis, Terraform and Tracker.
//! - [`tokens`], [`issuers`], `schedules`, `advertise`, [`backups`]: administrative requests.
//!
//! Requests served from the local state, which may be stale:
//!
//! - [`reads`], [`status`]: stale reads, readiness and the inputs of metrics.
//! - `loss_reasons`, `ticks`, [`duplicates`]: context for errors and retries.
//! - `node_keys`: a protocol's bookkeeping, with the node's own authority.
//! - [`work_pool`]: scripts, compression and searches, which must not delay Raft.
//! - `streams`, [`recent_events`], [`queue_positions`]: watches and other long-lived streams.
//!
//! `callbacks` receives applied entries and forwarded requests from the replicator,
//! `client_queries` collects data about the clients of all nodes, and [`pause_detector`] detects
//! that this process was suspended.

mod advertise;
pub(super) mod audit;
pub(super) mod authenticate;
pub mod backups;
pub(super) mod callbacks;
pub(super) mod cancellation;
pub(super) mod catch_up;
mod client_queries;
mod closed_clients;
mod conditions;
pub mod continuation;
pub mod duplicates;
pub(super) mod forwarding;
pub mod issuers;
pub mod kv;
pub(super) mod loss_reasons;
mod node_keys;
pub mod pause_detector;
pub mod queue_positions;
pub mod reads;
pub mod recent_events;
mod schedules;
pub mod status;
pub mod streams;
mod ticks;
pub mod tokens;
pub mod upkeep;
mod usage;
pub mod work_pool;
pub(super) mod workloads;
