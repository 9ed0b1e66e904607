//! Module.

mod export;
mod import;
mod merge_diverged;
mod restore;

pub use self::export::{
    HolderRow, InvalidSnapshotError, Lease, LockRow, Meta, ROW_VERSION, Row, RowKey, RowValue,
    Session, Tombstone, is_newer,
};
