//! What operators see of a node: its metrics and its audit log.

pub mod audit;
pub mod date;
mod limits;
pub mod metrics;
mod process;
mod register;
pub mod socket_owner;
pub mod stopwatch;
