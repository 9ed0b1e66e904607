//! Tests with real processes, disks and kills. Tests that leave the nodes alone share one cluster, and each other test
//! has its own. Tests wait for conditions, and deadlines only keep a failure from hanging.

#![expect(
    clippy::cast_possible_truncation,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "node numbers are small, a test may block its own thread between two looks, and a failure shows its logs"
)]

mod api;
mod cli;
mod cluster;
mod deploy;
mod docs;
mod monitoring;
mod protocols;
mod security;
mod support;
