//! Tests of the transport, between two real endpoints and against misbehaving peers.

mod fake;
mod forward_batch;
mod forwarding;
mod frames;
mod golden;
mod hello;
mod late_requests;
mod reverse;
mod rpcs;
mod slow_follower;
mod slow_hashes;
mod timeouts;
