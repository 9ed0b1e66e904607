//! Runs the commands of a session. `batch` runs plans, and passes each other command to the file of its kind.
//!
//! ```text
//!  batch ─┬─> transaction  MULTI …: commands wait, and EXEC runs their plans
//!         ├─> greeting     HELLO, AUTH, INFO …: answered at once
//!         ├─> long         SET and GET of a value that is too long for one payload
//!         ├─> waiting      BLPOP: runs its plan again whenever a key comes to life
//!         ├─> everywhere   PUBSUB NUMSUB, CLIENT LIST …: asks all nodes
//!         ├─> scan         KEYS, SCAN, DBSIZE, FLUSHDB
//!         ├─> owned        EVAL … that deletes or renews a key of its caller: a plan
//!         └─> eval         any other EVAL
//! ```

pub(super) mod batch;
pub(super) mod eval;
pub(super) mod cluster_wide;
pub(super) mod connection_commands;
pub(super) mod large_values;
pub(super) mod compare_scripts;
pub(super) mod scan;
pub(super) mod transaction;
pub(super) mod blocking_pop;
