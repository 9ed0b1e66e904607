//! A load generator for a running cluster. It uses only the public API.
//!
//! It usually shares the machine with the cluster. So it sends prepared requests, uses a parser
//! that knows only oarlock's answers, and reports its own CPU time beside that of the nodes.
//! Clients send the next request after an answer (closed loop) or when it is due (`schedule`). Its
//! locks have names below `bench/` and a random number, and are released at the end. It never
//! touches other locks.

mod chart;
mod clients;
mod connection;
mod histogram;
pub mod plan;
mod preload;
mod processes;
mod report;
mod run;
mod schedule;
mod stats;

pub use chart::{draw, short};
pub use processes::of_nodes;
pub use report::{BenchReport, Latency, Nodes};
pub use run::{Outside, run};
