//! Snapshots.

pub(crate) mod block;
pub(crate) mod checksum;
mod file;
mod store;

pub(crate) use self::file::EncodedRow;
pub use self::file::{Header, SnapshotFile, SnapshotReceiver, SnapshotWriter};
pub use self::store::Snapshots;
pub(crate) use self::store::{newest_good, newest_position};
