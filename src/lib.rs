//! The command line of oarlock.
//!
//! ```text
//!  oarlock                                             the commands
//!     │
//!  oarlock-node                                        builds the parts of a node, knows all of them
//!     │                 │
//!  oarlock-protocols   oarlock-raft · oarlock-storage   the outside world, and replication with its disk
//!     └──────┬──────────┘                              they do not know each other
//!  oarlock-service                                     use cases and access control; owns the port to replication
//!     │
//!  oarlock-core                                        the rules of locks, pure
//! ```
//!
//! Each is a package in a folder of `src`. Beside them stand `oarlock-text`, `oarlock-tls`, `oarlock-observe`,
//! `oarlock-client` and `oarlock-bench`.

pub mod cli;
