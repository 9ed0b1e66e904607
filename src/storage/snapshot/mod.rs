//! Snapshots: the complete state at one log position, in one checksummed file.
//!
//! Snapshots serve four purposes: they allow the log to be purged, they bring lagging followers up
//! to date, they rebuild a lost state store, and they are the format of backups.
//!
//! # Life cycle
//!
//! 1. A snapshot starts as a temporary file. A [`SnapshotWriter`] fills it from the state store, or
//!    a [`SnapshotReceiver`] fills it with chunks from the leader.
//! 2. `finish` fsyncs the file, checks it, and returns a [`SnapshotFile`]. Dropping the writer or
//!    the receiver instead deletes the temporary file.
//! 3. [`Snapshots::put`] renames the file to its final name and makes it the current snapshot. A
//!    file with a final name is therefore always complete.
//! 4. The file is deleted once two newer snapshots exist. Open handles remain readable, so a
//!    transfer in progress is not interrupted.
//!
//! # Corruption
//!
//! A file is verified completely when it is opened, and again whenever its rows are read. At
//! startup, a corrupt snapshot is quarantined under the suffix `.bad`, and the previous snapshot is
//! used if the log still continues from it. An I/O error or a newer format is not corruption: the
//! node then refuses to start and leaves the file in place.
//!
//! The state is stored as *rows*: key-value pairs that `oarlock_core` defines, such as one per lock
//! and one per lease. The state store uses the same row encoding (`block`) and checksum
//! (`checksum`).

pub(crate) mod block;
pub(crate) mod checksum;
mod file;
mod store;

pub(crate) use self::file::EncodedRow;
pub use self::file::{Header, SnapshotFile, SnapshotReceiver, SnapshotWriter};
pub use self::store::Snapshots;
pub(crate) use self::store::{latest_intact, latest_position};
