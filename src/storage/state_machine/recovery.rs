//! Selects the state from which a node starts, and applies the rest of the log to it.
//!
//! The first usable option is taken: the state store, the latest intact snapshot, or an empty state
//! if no entry was ever purged. If none is usable, the node refuses to start.
//!
//! The state store is usable if all of the following hold:
//!
//! - It opens, its checksum matches, and it belongs to this cluster.
//! - It is not older than the current snapshot.
//! - Its position is in the fsynced log or equals that of the snapshot. A follower can apply a
//!   committed entry before it has fsynced that entry itself, so after a power loss the store can
//!   be ahead of the log.
//!
//! An oversized store is not opened if the state can be recovered without it. Releases up to 0.6.0
//! leave stores of gigabytes, which may have filled the disk, and sled cannot open a store then.
//!
//! A store that is not used is removed only after the state has been loaded from the snapshot. By
//! then, the checksums of the whole log have been verified too. The flusher builds a new store while
//! the node is already running.

use std::io;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use oarlock_core::machine::Machine;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{LogIdOptionExt, RaftLogReader};

use crate::codec::invalid;
use crate::log::{Fatal, LogStore};
use crate::options::Options;
use crate::snapshot::Snapshots;
use crate::state_machine::flush_queue::{MachineState, StoreStatus};
use crate::state_machine::flusher::Flusher;
use crate::state_machine::{MachineHandle, SharedMachine, StateMachine};
use crate::state_store::StateStore;
use crate::state_store::flusher_thread::FlusherThread;
use crate::state_store::generations::Generations;
use crate::state_store::kv::KvBackend;
use crate::state_store::sled_kv::SledBackend;
use crate::state_store::watchdog::{STEP, WatchdogBackend};
use crate::types::{LogId, SnapshotMeta, index_of};
use crate::util::mutex::lock;

/// The properties of the recovered log against which the state store and the snapshots are
/// validated.
pub struct LogFacts<'a> {
    /// Returns whether the entry with exactly this id is in the fsynced log.
    pub has: &'a dyn Fn(LogId) -> io::Result<bool>,
    /// The last entry that was purged from the log.
    pub last_purged: Option<LogId>,
}

/// Opens and verifies the snapshots in the node's data directory. Blocks on disk I/O.
pub fn open_snapshots(options: &Options, last_purged: Option<LogId>) -> io::Result<Arc<Snapshots>> {
    let dir = options.dir.join("snapshots");
    Snapshots::open(&dir, options.cluster_id, last_purged).map(Arc::new)
}

/// Loads the state machine and starts the flusher thread. Blocks until the state is in memory.
pub fn open(
    options: &Options,
    snapshots: Arc<Snapshots>,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle)> {
    let sled = SledBackend::open(&options.dir.join("state"), options.cache_bytes)?;
    let backend = WatchdogBackend::new(Arc::new(sled), Arc::clone(&snapshots), STEP);
    let flusher = open_in(Box::new(backend), options, snapshots, log, fatal)?;
    let shared = Arc::clone(&flusher.shared);
    *lock(&shared.flusher) = Some(FlusherThread::spawn(|| flusher.run())?);
    Ok((StateMachine { shared: Arc::clone(&shared) }, MachineHandle { shared }))
}

/// Applies the committed entries that follow the loaded state, about a megabyte at a time. Otherwise
/// openraft would do that, with 64 entries of any size in memory.
pub async fn replay(log: &LogStore, machine: &mut StateMachine) -> io::Result<()> {
    let mut log = log.clone();
    let end = log.read_committed().await?.next_index();
    let mut next = machine.applied_state().await?.0.next_index();
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await?;
        if entries.first().is_none_or(|entry| entry.log_id.index != next) {
            return Err(invalid(format!("log entry {next} is missing")));
        }
        next += entries.len() as u64;
        machine.apply(stream::iter(entries).map(|entry| Ok((entry, None)))).await?;
    }
    Ok(())
}

/// Loads the state machine from any key-value backend. Returns its flusher, which is not running
/// yet. The state comes from the state store if that is usable, and otherwise from the latest
/// snapshot.
pub(crate) fn open_in(
    backend: Box<dyn KvBackend>,
    options: &Options,
    snapshots: Arc<Snapshots>,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<Flusher> {
    let can_rebuild_state = snapshots.current().is_some() || log.last_purged.is_none();
    let mut generations = Generations::open(backend, can_rebuild_state)?;
    let (state, store) = load_state(&mut generations, options, &snapshots, log)?;
    if store.is_none() {
        generations.remove_all()?;
    }

    // A new node has no store either, but that does not count as a rebuild. A snapshot or a
    // quarantined (corrupt) store shows that the node is not new.
    let had_state = snapshots.current().is_some() || generations.has_quarantined()?;
    let is_rebuilt = store.is_none() && had_state;
    if is_rebuilt {
        tracing::info!(
            from = index_of(state.position.last_log_id),
            "building the state store from the snapshot and the log"
        );
    }
    let store_bytes_max = options.store_bytes_max(snapshots.current().as_ref());
    generations.remove_oversized_quarantined(store_bytes_max)?;

    // A loaded store is at a checkpoint, so its hash can be compared with those of other members.
    let shared = SharedMachine::new(state, snapshots, fatal, is_rebuilt);
    if let Some(store) = &store {
        shared.record_hash(&store.position, store.row_sum());
        // The next snapshot has to write all of these rows.
        shared.set_rows_remaining(store.row_count());
    }

    Ok(Flusher {
        shared,
        store,
        generations,
        options: options.clone(),
        failures: 0,
        is_disk_full: false,
    })
}

/// Loads the state. Also returns the state store, if the state is from there.
fn load_state(
    generations: &mut Generations,
    options: &Options,
    snapshots: &Snapshots,
    log: &LogFacts<'_>,
) -> io::Result<(MachineState, Option<StateStore>)> {
    let batch_rows_max = options.batch_rows_max;
    let Some(name) = generations.current().map(str::to_owned) else {
        return Ok((rebuild(snapshots, log, batch_rows_max)?, None));
    };

    // If the rebuild fails, the oversized store is the only copy of the state.
    if generations.is_oversized(&name, options.store_bytes_max(snapshots.current().as_ref()))
        && let Ok(state) = rebuild(snapshots, log, batch_rows_max)
    {
        tracing::info!(name, why = "it is oversized", "rebuilding the state store");
        return Ok((state, None));
    }

    match load_store(generations, &name, options, snapshots, log)? {
        Ok((store, machine)) => {
            let position = store.position.clone();
            let state = MachineState::new(machine, position, StoreStatus::Ready, batch_rows_max);
            return Ok((state, Some(store)));
        }
        Err(StoreRejection::Outdated(reason)) => {
            tracing::info!(name, why = reason, "rebuilding the state store");
        }
        Err(StoreRejection::Corrupt(reason)) => {
            tracing::warn!(name, why = reason, "cannot load the state store");
            generations.mark_corrupt(name, reason);
        }
    }
    Ok((rebuild(snapshots, log, batch_rows_max)?, None))
}

/// Loads and validates a state store. An unreadable store is only rejected, because the snapshot and
/// the log can usually rebuild it. An unreadable log is an error.
fn load_store(
    generations: &Generations,
    name: &str,
    options: &Options,
    snapshots: &Snapshots,
    log: &LogFacts<'_>,
) -> io::Result<Result<(StateStore, Machine), StoreRejection>> {
    let kv = generations.backend.open(name);
    let loaded = kv.and_then(|kv| StateStore::load(name.to_owned(), kv, options.cluster_id));
    let snapshot_id = snapshots.current().and_then(|file| file.meta().last_log_id);
    let rejection = match loaded {
        Ok(Some((store, machine))) => match validate(&store.position, snapshot_id, log)? {
            None => return Ok(Ok((store, machine))),
            Some(rejection) => rejection,
        },
        Ok(None) => StoreRejection::Outdated("the process exited before the first checkpoint"),
        // sled writes to a store when it opens it, so this error is no sign of corruption.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            StoreRejection::Outdated("the disk is full")
        }
        Err(error) => StoreRejection::Corrupt(error.to_string()),
    };
    Ok(Err(rejection))
}

/// The reason why an existing state store cannot be used. An outdated store is intact, but does not
/// fit the snapshot and the log, and is removed. A corrupt one is quarantined.
enum StoreRejection {
    Outdated(&'static str),
    Corrupt(String),
}

/// Checks the position of a store against the snapshot and the log. Returns `None` if the store is
/// usable.
fn validate(
    position: &SnapshotMeta,
    snapshot_id: Option<LogId>,
    log: &LogFacts<'_>,
) -> io::Result<Option<StoreRejection>> {
    let store_id = position.last_log_id;
    // The log may be purged up to a snapshot, so only a store at or after it is sure to catch up.
    if store_id < snapshot_id {
        return Ok(Some(StoreRejection::Outdated("a newer snapshot exists")));
    }

    let is_known = match store_id {
        // The last purged entry is valid too: it was committed, and the log continues from it.
        Some(id) => (log.has)(id)? || store_id == log.last_purged || store_id == snapshot_id,
        // An empty state needs the log from its first entry.
        None => log.last_purged.is_none(),
    };
    if !is_known {
        // The checksum has matched, so the store is intact. It is ahead of the log if a crash has
        // lost entries that were applied but not yet synced.
        return Ok(Some(StoreRejection::Outdated("its checkpoint is not in the log")));
    }
    Ok(None)
}

/// Loads the latest intact snapshot. Without one, returns an empty state if the log is complete,
/// and fails otherwise.
fn rebuild(
    snapshots: &Snapshots,
    log: &LogFacts<'_>,
    batch_rows_max: usize,
) -> io::Result<MachineState> {
    while let Some(file) = snapshots.current() {
        match file.machine() {
            // The state store on disk is missing, and is later created from this snapshot.
            Ok(machine) => {
                let position = file.meta().clone();
                let store = StoreStatus::Missing(Some(file));
                return Ok(MachineState::new(machine, position, store, batch_rows_max));
            }
            // The file is corrupt. Setting it aside makes the previous snapshot current, if the log
            // continues from it.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                snapshots.quarantine(&file, &error, log.last_purged)?;
            }
            Err(error) => return Err(error),
        }
    }

    if let Some(purged) = log.last_purged {
        return Err(invalid(format!(
            "this node has no usable state store, and no snapshot that reaches the start of its \
             log (after entry {purged}); remove the node from the cluster and rejoin with an empty \
             data directory under a new ID, so that its peers send it the state"
        )));
    }
    let store = StoreStatus::Missing(None);
    Ok(MachineState::new(Machine::new(), SnapshotMeta::default(), store, batch_rows_max))
}
