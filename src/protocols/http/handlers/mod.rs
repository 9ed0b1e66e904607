//! The request handlers, one file per resource.
//!
//! Some modules have no route and are shared by the handlers:
//!
//! - `command` and `holder_fields` convert an acquire request to a command.
//! - `acquire_result` converts its outcome to a response.
//! - `acquire_ids` reads the ids by which the rate quota recognizes a retry.
//! - `wait`, `sse` and `plain_text` produce streaming responses.
//! - `fast_dispatch` is the common entry point of the requests that the fast path supports.

pub(super) mod acquire_ids;
pub(super) mod acquire_result;
pub(super) mod backup;
pub(super) mod command;
pub(super) mod dry_run;
pub(super) mod edits;
pub(super) mod failures;
pub(super) mod fast_dispatch;
pub(super) mod freezes;
pub(super) mod hold;
pub(super) mod holder_fields;
pub(super) mod holders;
pub(super) mod identities;
pub(super) mod issuers;
pub(super) mod leases;
pub(super) mod lock_metrics;
pub(super) mod locks;
pub(super) mod members;
pub(super) mod multi_lock;
pub(super) mod node;
pub(super) mod overview;
pub(super) mod plain_text;
pub(super) mod scheduled_freezes;
pub(super) mod sessions;
pub(super) mod sse;
pub(super) mod ticks;
pub(super) mod tokens;
pub(super) mod values_history;
pub(super) mod wait;
pub(super) mod watch;
