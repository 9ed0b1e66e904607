//! Connections to the nodes, and the choice of a node for each attempt.
//!
//! A node can be down, hung or cut off at any time, and a renewal must still arrive before its
//! lease expires. This module therefore never lets one node or one kind of traffic block the
//! others. It moves bytes, and leaves the meaning of a response to `request`.
//!
//! ```text
//!  hedge ──> nodes ──┬──> connection ──┬──> socket ──> node
//!                    └──> multiplex ───┘
//! ```
//!
//! - `hedge` sends a request to one node after another, until an attempt has a final response.
//! - `attempt_log` collects the failures of the attempts for the error of the request.
//! - `backoff` computes the delays between attempts.
//! - `binding` keeps the client to one cluster.
//! - `quorum_hint` collects the evidence of a lost quorum for error messages, and `outage` the last
//!   error for a wait that keeps retrying.
//! - `nodes` ranks the endpoints by their recent responses, and pools their connections.
//! - `connection` carries one request at a time, and `multiplex` the requests of a busy client.
//! - `socket` connects, and refuses to send an access token to a remote host in plaintext.
//! - `event_stream` parses the server-sent events of watches and waiting acquires.
//! - `budget` limits the requests and connections of one client, and `wait_budget` the connections
//!   on which the acquires of the whole process wait.

pub(crate) mod attempt_log;
pub(crate) mod backoff;
pub(crate) mod binding;
pub(crate) mod budget;
pub(crate) mod connection;

pub(crate) mod event_stream;
pub(crate) mod hedge;
pub(crate) mod multiplex;
pub(crate) mod nodes;
pub(crate) mod outage;
pub(crate) mod quorum_hint;
pub(crate) mod socket;
pub(crate) mod wait_budget;
