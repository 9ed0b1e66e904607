//! Clients that call the service directly, and use every lock feature. They send requests, lose
//! connections, retry at other nodes, and report to the oracle what each response proves. Without a
//! definite response the outcome is unknown.

mod connection;
mod failures;
mod habits;
mod holding;
mod named;
mod options;
mod outcome;
mod probe;
mod rollbacks;
mod sessions;
mod ticks;
mod watcher;
mod work;
mod workload;

pub(crate) use connection::{ClientEnv, ConnectionKind, Listeners, serve};
pub(crate) use workload::ServiceClients;
