//! Module.

pub mod acquire_options;
pub mod command;
pub mod event;
pub mod feature_level;
pub mod ids;
pub mod limits;
pub mod outcome;
pub mod time;
pub mod txn_effect;
