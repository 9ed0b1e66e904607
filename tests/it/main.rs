//! Tests with real processes, disks and kills. Tests that leave the nodes alone share one cluster, and each other test
//! has its own. Tests wait for conditions, and deadlines only keep a failure from hanging.

#![expect(
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "node numbers are small, a test may block its own thread between two looks, and a failure shows its logs"
)]

mod alerts;
mod api_docs;
mod audit;
mod backups;
mod balancer;
mod bench;
mod boards;
mod ci;
mod cli;
mod clients;
mod clocks;
mod cluster;
mod containers;
mod deployments;
mod dev;
mod disks;
mod doctor;
mod examples;
mod fencing;
mod first_day;
mod hang_ups;
mod holder_recipes;
mod holder_rules;
mod holders;
mod http;
mod kills;
mod leaders;
mod levels;
mod members;
mod names;
mod notify;
mod packages;
mod page;
mod peers;
mod pipelines;
mod prometheus;
mod prove;
mod python;
mod random_jobs;
mod recipes;
mod redis_nodes;
mod released;
mod renewed;
mod requires;
mod rolling;
mod run;
mod run_family;
mod secure;
mod sentences;
mod services;
mod shared;
mod small_disks;
mod standby;
mod stop;
mod streams;
mod surface_kills;
mod surfaces;
mod survivors;
mod systemd;
mod terminal;
mod ticks;
mod tour;
#[cfg(feature = "otel")]
mod traces;
mod waits;
mod yaml;
mod year;
