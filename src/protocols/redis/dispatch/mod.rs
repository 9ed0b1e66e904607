//! Executes the commands of a connection.
//!
//! `batch` is the entry point. It executes plans itself, and passes every other command to the
//! module that handles it:
//! ```text
//!  batch ─┬─> transaction          MULTI, EXEC, WATCH
//!         ├─> connection_commands  HELLO, AUTH, INFO …: handled locally
//!         ├─> large_values         SET and GET of values that exceed one payload
//!         ├─> blocking_pop         BLPOP …: retries its plan when a key is created
//!         ├─> cluster_wide         PUBSUB NUMSUB, CLIENT LIST …: queries all nodes
//!         ├─> scan                 KEYS, SCAN, DBSIZE, FLUSHDB
//!         ├─> compare_scripts      EVAL of a known release or renewal script
//!         └─> eval                 any other EVAL
//! ```
//!
//! `rate_quota` applies the rate quotas. `program` runs scripts and transactions through the work
//! pool, and `script_search` serves their KEYS calls.

pub(super) mod batch;
pub(super) mod blocking_pop;
pub(super) mod cluster_wide;
pub(super) mod compare_scripts;
pub(super) mod connection_commands;
pub(super) mod eval;
pub(super) mod large_values;
pub(super) mod program;
pub(super) mod rate_quota;
pub(super) mod scan;
pub(super) mod script_search;
pub(super) mod transaction;
