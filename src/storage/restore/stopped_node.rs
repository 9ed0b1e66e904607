//! Reads the state of a stopped node, to seed a new cluster after the old one has lost its quorum.
//!
//! The state is rebuilt from the latest valid snapshot and the log after it, without the state
//! store. Nothing is written, so the directory may be a copy or a read-only mount.
//!
//! All log entries are applied, including those that the node did not know to be committed. Such an
//! entry may have been committed, in which case a client holds a lock that must not be granted
//! again.

use std::io;
use std::path::Path;

use oarlock_core::machine::Machine;
use openraft::EntryPayload;

use crate::codec::invalid;
use crate::disk::{DirectoryLock, ReadOnly, if_exists};
use crate::identity::Identity;
use crate::log::OfflineLog;
use crate::restore::progress::{OnProgress, RestoreStep};
use crate::snapshot::{self, SnapshotFile};
use crate::state_machine::apply_to;
use crate::state_machine::flush_queue::{MachineState, StoreStatus};
use crate::types::{LogEntry, LogId, NodeId, SnapshotMeta, term_and_index};

/// The identity and the replayed state of a stopped node.
pub(crate) struct StoppedNode {
    pub(crate) cluster_id: u128,
    pub(crate) node_id: NodeId,
    pub(crate) machine: Machine,
    pub(crate) position: SnapshotMeta,
    /// The leader's wall clock when it proposed the last commands, or `None` if the log has none.
    pub(crate) written_wall_ms: Option<u64>,
}

/// Reads the complete state. Fails if the node is running, or if acknowledged data is missing.
pub(crate) fn read(dir: &Path, on_progress: OnProgress<'_>) -> io::Result<StoppedNode> {
    read_all(dir, on_progress).map_err(|error| {
        let dir = dir.display();
        let advice = match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => format!(
                ". Acknowledged locks may be missing, so this directory cannot be used. Use the \
                 data directory of another node, or else the latest backup or the latest file in \
                 {dir}/snapshots"
            ),
            io::ErrorKind::PermissionDenied => {
                "; run this command as root or as the service user".to_owned()
            }
            _ => String::new(),
        };
        io::Error::new(error.kind(), format!("{dir}: {error}{advice}"))
    })
}

/// Rebuilds the state of a stopped node from its latest intact snapshot and its log, without
/// writing to the directory.
fn read_all(dir: &Path, on_progress: OnProgress<'_>) -> io::Result<StoppedNode> {
    // This fails if the node is running, and keeps it from starting meanwhile.
    let _directory_lock = DirectoryLock::take_shared(dir)?;
    let identity = read_identity(dir)?;
    let (log, last) = read_log(dir)?;

    // A copy may omit the snapshot directory if it is empty.
    let snapshots = ReadOnly(dir.join("snapshots"));
    on_progress(RestoreStep::Reading);
    let intact_snapshot =
        if_exists(snapshot::latest_intact(&snapshots, identity.cluster_id))?.flatten();
    let (snapshot_term, snapshot_index) =
        if_exists(snapshot::latest_position(&snapshots))?.unwrap_or_default();

    // Apply all entries, even those not known to be committed: a client may hold their locks.
    let mut state = initial_state(intact_snapshot, log.purged())?;
    let next_index = state.position.last_log_id.map_or(0, |id| id.index + 1);
    for entry in log.entries(next_index) {
        let entry = entry?;
        on_progress(RestoreStep::Applied { index: entry.log_id.index, last: last.index });
        apply_to(&mut state, &entry).map_err(|reason| {
            io::Error::other(format!("use the release that the node ran, or a later one: {reason}"))
        })?;
    }

    // The name of a corrupt snapshot still shows how far the node had come. If the replay ends
    // earlier, committed entries are missing.
    let (term, index) = term_and_index(state.position.last_log_id);
    if term < snapshot_term || index < snapshot_index {
        return Err(invalid(format!(
            "the snapshot at index {snapshot_index} is corrupt, and the log ends at index {index}"
        )));
    }

    // The restore checks this host's clock against the time of the last commands.
    let written_wall_ms = log.entries(log.first()).rev().find_map(|entry| wall_ms(&entry.ok()?));
    let MachineState { machine, position, .. } = state;
    Ok(StoppedNode {
        cluster_id: identity.cluster_id,
        node_id: identity.node_id,
        machine,
        position,
        written_wall_ms,
    })
}

fn read_identity(dir: &Path) -> io::Result<Identity> {
    match Identity::load(&ReadOnly(dir.to_owned())) {
        Ok(Some(identity)) => Ok(identity),
        Ok(None) => {
            let message = "not the data directory of a node: the file `identity` is missing";
            Err(io::Error::new(io::ErrorKind::InvalidInput, message))
        }
        // The original message advises to rejoin the cluster, which has lost its quorum.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(invalid("the file `identity` is corrupt"))
        }
        Err(error) => Err(error),
    }
}

/// Returns the log and its last id.
fn read_log(dir: &Path) -> io::Result<(OfflineLog, LogId)> {
    if let Some(log) = if_exists(OfflineLog::read(&ReadOnly(dir.join("log"))))?
        && let Some(last) = log.last()
    {
        return Ok((log, last));
    }
    Err(invalid("the log is missing or empty"))
}

/// Returns the state on which the log is replayed. Fails if there is a gap between the two.
fn initial_state(
    snapshot: Option<(SnapshotFile, Machine)>,
    purged: Option<LogId>,
) -> io::Result<MachineState> {
    let (machine, position) = match snapshot {
        Some((file, machine)) => (machine, file.meta().clone()),
        None => (Machine::new(), SnapshotMeta::default()),
    };
    if position.last_log_id < purged {
        let first_index = purged.map_or(0, |id| id.index + 1);
        return Err(invalid(format!(
            "the log starts at index {first_index}, and no valid snapshot covers the earlier \
             entries"
        )));
    }
    Ok(MachineState::new(machine, position, StoreStatus::Missing(None), usize::MAX))
}

fn wall_ms(entry: &LogEntry) -> Option<u64> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => Some(proposal.entry().wall_ms),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}
