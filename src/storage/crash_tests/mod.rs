//! Exhaustive crash tests for the log, the snapshots and the state store.
//!
//! A durability bug shows only if the power fails between two particular disk operations, which
//! random testing rarely hits. These tests enumerate all such points:
//!
//! 1. A `script` runs against the real store on a `recorder`, which logs every disk operation and
//!    every acknowledgement.
//! 2. For each prefix of that trace, `disk_model` generates the disk images that a power loss could
//!    leave, by keeping different subsets of the unsynced operations.
//! 3. The real recovery code opens each image. An `oracle`, which shares no code with the store,
//!    checks that everything acknowledged is present.
//! 4. The recovered store continues to write and is crashed a second time, including during the
//!    recovery itself. `sweep` drives these steps.
//!
//! `log`, `snapshots`, `log_and_snapshots` and `state_store` are the subjects under test.
//! `bit_flips` checks corruption instead of power loss.
//!
//! Each sweep is single-threaded and deterministic, so a failure prints a command that reproduces
//! its crash point. `docs/internals/testing.md` explains how to run the long version.

mod bit_flips;
mod disk_model;
mod log;
mod log_and_snapshots;
mod oracle;
mod recorder;
mod script;
mod settings;
mod snapshots;
mod state_store;
mod sweep;
