//! Tests of the HTTP API and the client libraries against running nodes.

mod clients;
mod disconnects;
mod fencing;
mod load_balancer;
mod python;
mod rust_fake;
mod streams;
mod waits;
