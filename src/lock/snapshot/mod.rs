//! Converts the state machine to and from key-value rows, for the state store, Raft snapshots and
//! backups.
//!
//! Each lock, lease, session and so on is one [`Row`] under a [`RowKey`]. Data that can be derived
//! from other rows (queues, holder sets, deadlines and indexes) is not stored, and is rebuilt on
//! load. Every row carries a format version, and a binary rejects versions that it does not
//! support.
//!
//! - [`Machine::rows`] exports the complete state.
//! - [`Machine::take_changes`] and [`Machine::take_some_changes`] export only the rows that have
//!   changed, so that a store can follow the state incrementally.
//! - [`Machine::from_rows`] rebuilds the state, and rejects inconsistent rows with an
//!   [`InvalidSnapshotError`]. The rebuilt machine behaves exactly like the one that wrote the
//!   rows.
//!
//! A backup is older than what clients have seen, so two more operations make it safe to use.
//! [`Machine::restored`] raises the fencing tokens and restarts all TTLs. [`Machine::protect`]
//! closes the locks that are held only in the state of a diverged member.
//!
//! [`Machine::rows`]: crate::machine::Machine::rows
//! [`Machine::take_changes`]: crate::machine::Machine::take_changes
//! [`Machine::take_some_changes`]: crate::machine::Machine::take_some_changes
//! [`Machine::from_rows`]: crate::machine::Machine::from_rows
//! [`Machine::restored`]: crate::machine::Machine::restored
//! [`Machine::protect`]: crate::machine::Machine::protect

mod export;
mod import;
mod merge_diverged;
mod restore;

pub use self::export::{
    HolderRow, InvalidSnapshotError, Lease, LockRow, Meta, ROW_VERSION, Row, RowKey, RowValue,
    Session, TombstoneChunk, is_newer,
};
