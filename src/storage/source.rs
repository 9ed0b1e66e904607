//! Where the state of a new cluster comes from: a backup, or the data directory of a stopped node of
//! the old cluster. All of it is read and checked before any of it is used.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use oarlock_core::machine::Machine;

use crate::codec::invalid;
use crate::disk::create_dir_for;
use crate::progress::{OnProgress, RestoreStep};
use crate::snapshot::SnapshotFile;
use crate::stopped_node::{self, StoppedNode};
use crate::types::{NodeId, SnapshotMeta};

/// The first of January 2020. No backup is older.
const FILE_TIME_MS_MIN: u64 = 1_577_836_800_000;

/// Where the state of the new cluster comes from.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// A backup. `others` are backups from other members of that cluster, whose states differ.
    Backup { file: &'a Path, others: &'a [PathBuf] },
    /// The data directory of a stopped node.
    Node(&'a Path),
}

/// Contents of a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The cluster whose state it is.
    pub cluster_id: u128,
    /// Term of the newest entry in the state.
    pub term: u64,
    /// Log index of the newest entry in the state.
    pub applied_index: u64,
    /// Rows of the state.
    pub rows: u64,
    /// Locks that are held, waited for, closed, or carry a value.
    pub locks: u64,
    /// No token above it was granted up to that entry.
    pub token_ceiling: u64,
    pub origin: Origin,
}

/// What only one kind of source has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Backup {
        /// Bytes of the file.
        bytes: u64,
    },
    Node {
        id: NodeId,
        /// When the leader wrote the newest commands, by its wall clock. `None` if the log has none.
        written_wall_ms: Option<u64>,
    },
}

pub(crate) fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

pub(crate) fn open_backup(path: &Path) -> io::Result<SnapshotFile> {
    let because =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(because)?;
    SnapshotFile::of_any_cluster(Arc::new(file)).map_err(because)
}

/// Checks every invariant, because the state may come from anywhere.
fn checked(machine: Machine) -> io::Result<Machine> {
    machine.check().map_err(|broken| {
        invalid(format!("the state cannot be used, it contradicts itself: {broken}"))
    })?;
    Ok(machine)
}

/// The state of a source.
pub(crate) struct SourceState {
    pub(crate) machine: Machine,
    pub(crate) position: SnapshotMeta,
    pub(crate) summary: Summary,
    /// Locks that are closed because only other members know their holders.
    pub(crate) closed_locks: u64,
}

impl SourceState {
    fn new(cluster_id: u128, machine: Machine, position: SnapshotMeta, origin: Origin) -> Self {
        let (term, applied_index) =
            position.last_log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
        let summary = Summary {
            cluster_id,
            term,
            applied_index,
            rows: machine.rows().count() as u64,
            locks: machine.totals().locks,
            token_ceiling: machine.token_ceiling().0,
            origin,
        };
        Self { machine, position, summary, closed_locks: 0 }
    }

    fn of_backup(path: &Path) -> io::Result<Self> {
        let file = open_backup(path)?;
        let origin = Origin::Backup { bytes: file.bytes() };
        Ok(Self::new(file.cluster_id(), checked(file.machine()?)?, file.meta().clone(), origin))
    }

    fn of_node(dir: &Path, on_progress: OnProgress<'_>) -> io::Result<Self> {
        let StoppedNode { cluster_id, node_id, machine, position, written_wall_ms } =
            stopped_node::read(dir, on_progress)?;
        let origin = Origin::Node { id: node_id, written_wall_ms };
        Ok(Self::new(cluster_id, checked(machine)?, position, origin))
    }

    /// Closes the locks that only this other member knows as held.
    fn protect(&mut self, path: &Path) -> io::Result<()> {
        let other = Self::of_backup(path)?;
        if other.summary.cluster_id != self.summary.cluster_id {
            return Err(refused(format!(
                "{} is from another cluster than the first backup",
                path.display()
            )));
        }
        self.closed_locks += self.machine.protect(&other.machine);
        Ok(())
    }
}

impl Source<'_> {
    pub(crate) fn read(&self, on_progress: OnProgress<'_>) -> io::Result<SourceState> {
        match *self {
            Self::Backup { file, others } => {
                on_progress(RestoreStep::Reading);
                let mut state = SourceState::of_backup(file)?;
                others.iter().try_for_each(|other| state.protect(other))?;
                Ok(state)
            }
            Self::Node(dir) => SourceState::of_node(dir, on_progress),
        }
    }

    /// When the state was written, or a later time. A backup does not say that, so the time of its file counts.
    pub(crate) fn written_wall_ms(&self, summary: &Summary) -> Option<u64> {
        match (self, summary.origin) {
            (Self::Backup { file, .. }, _) => {
                let modified = std::fs::metadata(file).and_then(|it| it.modified()).ok()?;
                let since = modified.duration_since(UNIX_EPOCH).ok()?;
                // Some archives set the time of their files to 1970.
                u64::try_from(since.as_millis()).ok().filter(|ms| *ms >= FILE_TIME_MS_MIN)
            }
            (Self::Node(_), Origin::Node { written_wall_ms, .. }) => written_wall_ms,
            (Self::Node(_), Origin::Backup { .. }) => None,
        }
    }

    /// Reads and verifies all of it.
    pub fn inspect(&self, on_progress: OnProgress<'_>) -> io::Result<Summary> {
        self.read(on_progress).map(|state| state.summary)
    }

    /// Creates the data directory of a new cluster if it is missing, for the owner of the stopped node's:
    /// that is the user of the service. Refuses one in the directory of the stopped node, which must not
    /// change.
    pub fn create_target(&self, dir: &Path) -> io::Result<()> {
        let Self::Node(old) = self else { return Ok(()) };
        let because =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", old.display()));
        let source = old.canonicalize().map_err(because)?;
        let target = std::path::absolute(dir)?;
        let existing = target.ancestors().find(|it| it.exists()).unwrap_or(&target);
        if existing.canonicalize()?.starts_with(&source) {
            return Err(refused(format!(
                "{0} is the data directory of the stopped node, and a restore never changes that. Move it away \
                 (`mv -T {0} {0}.old`), and name its new place with --from-node",
                source.display()
            )));
        }
        if dir.exists() { Ok(()) } else { create_dir_for(dir, &source) }
    }
}
