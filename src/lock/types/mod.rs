//! The input and output types of the state machine.
//!
//! ```text
//! Entry { level, wall_ms, commands }  ->  Machine::apply  ->  one Outcome per command, Events
//! ```
//!
//! - [`command`] defines the log entries, with [`acquire_options`] for the optional parts of an
//!   acquire and [`txn_effect`] for the semantics of one transaction operation.
//! - [`outcome`] defines the result of a command, including all rejections.
//! - [`event`] defines the notifications for waiters and watchers.
//! - [`ids`] and [`time`] define validated names, ids and durations. Deserialization runs the same
//!   checks as the constructors, so the rules never see an invalid value.
//! - [`limits`] lists all size and work limits, and [`feature_level`] the versions of the rules.
//!
//! These types are stored in the log and in snapshots and are sent between nodes. The encoding is
//! positional, so the fields and variants of a type that derives `Serialize` may be renamed, but
//! never reordered or removed, and no field may be added. A new variant goes at the end, and needs
//! a new feature level if a log entry can contain it.
//!
//! The crate root re-exports all of these modules.

pub mod acquire_options;
pub mod command;
pub mod event;
pub mod feature_level;
pub mod ids;
pub(crate) mod level_rules;
pub mod limits;
pub mod outcome;
pub mod past_wait;
pub mod time;
pub mod txn_effect;
