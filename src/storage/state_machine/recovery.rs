//! Selects the state from which a node starts. openraft then applies the rest of the log.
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
//! Otherwise the flusher builds a new store while the node is already running.

use std::io;
use std::sync::Arc;

use oarlock_core::machine::Machine;

use crate::codec::invalid;
use crate::log::Fatal;
use crate::options::Options;
use crate::snapshot::Snapshots;
use crate::state_machine::flush_queue::{MachineState, StoreStatus};
use crate::state_machine::flusher::{Flusher, RetiredStore};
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

/// Loads the state machine from any key-value backend. Returns its flusher, which is not running
/// yet.
pub(crate) fn open_in(
    backend: Box<dyn KvBackend>,
    options: &Options,
    snapshots: Arc<Snapshots>,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<Flusher> {
    let generations = Generations { backend };
    let found = find(&generations, options, &snapshots, log)?;
    let had_state = snapshots.current().is_some() || generations.has_quarantined()?;
    let rebuilt = found.store.is_none() && had_state;
    let taken = options.batch_rows_max;
    let (state, store) = match found.store {
        Some((store, machine)) => {
            let position = store.position.clone();
            (MachineState::new(machine, position, StoreStatus::Ready, taken), Some(store))
        }
        None => (rebuild(&snapshots, log, taken)?, None),
    };
    if rebuilt && found.old.is_none() {
        tracing::info!(
            from = index_of(state.position.last_log_id),
            "no state store found; building it from the snapshot and the log"
        );
    }
    let shared = SharedMachine::new(state, snapshots, fatal, rebuilt);
    if let Some(store) = &store {
        shared.record_hash(&store.position, store.row_sum());
        shared.set_rows_remaining(store.row_count());
    }
    let options = options.clone();
    Ok(Flusher { shared, store, old: found.old, generations, options, failures: 0, is_full: false })
}

/// The state store that the previous process left on disk.
struct ExistingStore {
    store: Option<(StateStore, Machine)>,
    /// A store that is incomplete or outdated, but not corrupt.
    old: Option<RetiredStore>,
}

/// Loads and validates the current state store. Quarantines the store if it is corrupt.
fn find(
    generations: &Generations,
    options: &Options,
    snapshots: &Snapshots,
    log: &LogFacts<'_>,
) -> io::Result<ExistingStore> {
    let is_new_node = snapshots.current().is_none() && log.last_purged.is_none();
    let Some(name) = generations.current(is_new_node)? else {
        return Ok(ExistingStore { store: None, old: None });
    };
    let kv = generations.backend.open(&name);
    let loaded = kv.and_then(|kv| StateStore::load(name.clone(), kv, options.cluster_id));
    let snapshot = snapshots.current().and_then(|file| file.meta().last_log_id);
    let why = match loaded {
        Ok(Some((store, machine))) => match validate(&store.position, snapshot, log)? {
            None => return Ok(ExistingStore { store: Some((store, machine)), old: None }),
            Some(why) => why,
        },
        Ok(None) => StoreRejection::Outdated("the process exited before the first checkpoint"),
        Err(error) => StoreRejection::Corrupt(error.to_string()),
    };
    match why {
        StoreRejection::Outdated(why) => {
            tracing::info!(name, why, "rebuilding the state store");
            Ok(ExistingStore { store: None, old: Some(RetiredStore { name, corruption: None }) })
        }
        StoreRejection::Corrupt(why) => {
            generations.quarantine(&name, &why)?;
            Ok(ExistingStore { store: None, old: None })
        }
    }
}

/// The reason why an existing state store cannot be used. An outdated store is removed, and a
/// corrupt one is quarantined.
enum StoreRejection {
    Outdated(&'static str),
    Corrupt(String),
}

/// Checks the position of a store against the snapshot and the log. Returns `None` if the store is
/// usable.
fn validate(
    position: &SnapshotMeta,
    snapshot: Option<LogId>,
    log: &LogFacts<'_>,
) -> io::Result<Option<StoreRejection>> {
    let at = position.last_log_id;
    if at < snapshot {
        return Ok(Some(StoreRejection::Outdated("a newer snapshot exists")));
    }
    let is_known = match at {
        // The last purged entry is valid too: it was committed, and the log continues from it.
        Some(id) => (log.has)(id)? || at == log.last_purged || snapshot == at,
        None => log.last_purged.is_none(),
    };
    // The checksum has matched, so the store is intact. It is ahead of the log if a crash has lost
    // entries that were applied but not yet synced.
    Ok((!is_known).then_some(StoreRejection::Outdated("its checkpoint is not in the log")))
}

/// Loads the latest intact snapshot. Without one, returns an empty state if the log is complete,
/// and fails otherwise.
fn rebuild(snapshots: &Snapshots, log: &LogFacts<'_>, taken: usize) -> io::Result<MachineState> {
    while let Some(file) = snapshots.current() {
        match file.machine() {
            Ok(machine) => {
                let position = file.meta().clone();
                let store = StoreStatus::Missing(Some(file));
                return Ok(MachineState::new(machine, position, store, taken));
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                snapshots.quarantine(&file, &error, log.last_purged)?;
            }
            Err(error) => return Err(error),
        }
    }
    match log.last_purged {
        None => {
            let position = SnapshotMeta::default();
            let store = StoreStatus::Missing(None);
            Ok(MachineState::new(Machine::new(), position, store, taken))
        }
        Some(purged) => Err(invalid(format!(
            "this node has no usable state store, and no snapshot that reaches the start of its \
             log (after entry {purged}); remove the node from the cluster and rejoin with an empty \
             data directory under a new ID, so that its peers send it the state"
        ))),
    }
}
