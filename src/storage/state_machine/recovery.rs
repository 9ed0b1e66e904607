//! Chooses the state from which a node starts: the view if it can be trusted, else the snapshot,
//! else an empty state. openraft then applies the rest of the log.
//!
//! A view is trusted if it opens, its checksum matches, it belongs to this cluster, it is not older
//! than the snapshot, and its position is in the fsynced log or is that of the snapshot. A follower may
//! apply an entry before its own log is synced, so after a power loss the view can be ahead of the log.
//! Any other view is replaced by one that the writer builds while the node runs.

use std::io;
use std::sync::Arc;

use oarlock_core::machine::Machine;

use crate::codec::invalid;
use crate::log::Fatal;
use crate::options::Options;
use crate::snapshot::Snapshots;
use crate::state_machine::flush_queue::{MachineState, ViewState};
use crate::state_machine::flusher::{OldView, Writer};
use crate::state_machine::{MachineHandle, SharedMachine, StateMachine};
use crate::state_store::View;
use crate::state_store::flusher_thread::WriterThread;
use crate::state_store::generations::ViewDirs;
use crate::state_store::kv::Trees;
use crate::state_store::sled_kv::SledTrees;
use crate::state_store::watchdog::{STEP, TreeThreads};
use crate::types::{LogId, SnapshotMeta};
use crate::util::mutex::lock;

/// Facts about the recovered log, before Raft starts.
pub struct LogFacts<'a> {
    /// Whether exactly this entry is in the fsynced log.
    pub has: &'a dyn Fn(LogId) -> io::Result<bool>,
    /// The newest entry that was purged.
    pub last_purged: Option<LogId>,
}

/// Opens and verifies the snapshots of a node; blocks.
pub fn open_snapshots(options: &Options, last_purged: Option<LogId>) -> io::Result<Arc<Snapshots>> {
    let dir = options.dir.join("snapshots");
    Snapshots::open(&dir, options.cluster_id, last_purged).map(Arc::new)
}

/// Opens the state, and starts the thread that writes it. Blocks until all of it is read.
pub fn open(
    options: &Options,
    snapshots: Arc<Snapshots>,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle)> {
    let sled = SledTrees::open(&options.dir.join("state"), options.cache_bytes)?;
    let trees = TreeThreads::new(Arc::new(sled), Arc::clone(&snapshots), STEP);
    let writer = open_in(Box::new(trees), options, snapshots, log, fatal)?;
    let shared = Arc::clone(&writer.shared);
    *lock(&shared.writer) = Some(WriterThread::spawn(|| writer.run())?);
    Ok((StateMachine { shared: Arc::clone(&shared) }, MachineHandle { shared }))
}

/// Opens the state in trees of any kind. Returns its writer, which does not run yet.
pub(crate) fn open_in(
    trees: Box<dyn Trees>,
    options: &Options,
    snapshots: Arc<Snapshots>,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<Writer> {
    let view_dirs = ViewDirs { trees };
    let found = find(&view_dirs, options, &snapshots, log)?;
    let had_state = snapshots.current().is_some() || view_dirs.has_bad()?;
    let rebuilt = found.view.is_none() && had_state;
    let taken = options.taken_rows_max;
    let (state, view) = match found.view {
        Some((view, machine)) => {
            let position = view.position.clone();
            (MachineState::new(machine, position, ViewState::Ready, taken), Some(view))
        }
        None => (rebuild(&snapshots, log, taken)?, None),
    };
    if rebuilt && found.old.is_none() {
        tracing::info!(from = ?state.position.last_log_id, "there is no view of the state: it is built anew");
    }
    let shared = SharedMachine::new(state, snapshots, fatal, rebuilt);
    if let Some(view) = &view {
        shared.note_sum(&view.position, view.row_sum());
        shared.note_left(view.row_count());
    }
    let options = options.clone();
    Ok(Writer { shared, view, old: found.old, view_dirs, options, failures: 0, is_full: false })
}

/// What is left of the view of an earlier run.
struct EarlierView {
    view: Option<(View, Machine)>,
    /// A view that is incomplete or outdated, but not damaged.
    old: Option<OldView>,
}

fn find(
    view_dirs: &ViewDirs,
    options: &Options,
    snapshots: &Snapshots,
    log: &LogFacts<'_>,
) -> io::Result<EarlierView> {
    let is_young = snapshots.current().is_none() && log.last_purged.is_none();
    let Some(name) = view_dirs.current(is_young)? else {
        return Ok(EarlierView { view: None, old: None });
    };
    let tree = view_dirs.trees.open(&name);
    let loaded = tree.and_then(|tree| View::load(name.clone(), tree, options.cluster_id));
    let snapshot = snapshots.current().and_then(|file| file.meta().last_log_id);
    let why = match loaded {
        Ok(Some((view, machine))) => match distrust(&view.position, snapshot, log)? {
            None => return Ok(EarlierView { view: Some((view, machine)), old: None }),
            Some(why) => why,
        },
        Ok(None) => Distrust::Old("the process ended before it had a log position"),
        Err(error) => Distrust::Damaged(error.to_string()),
    };
    match why {
        Distrust::Old(why) => {
            tracing::info!(name, why, "the view is built anew");
            Ok(EarlierView { view: None, old: Some(OldView { name, damage: None }) })
        }
        Distrust::Damaged(why) => {
            view_dirs.set_aside(&name, &why)?;
            Ok(EarlierView { view: None, old: None })
        }
    }
}

/// Why a view cannot be used.
enum Distrust {
    Old(&'static str),
    Damaged(String),
}

fn distrust(
    position: &SnapshotMeta,
    snapshot: Option<LogId>,
    log: &LogFacts<'_>,
) -> io::Result<Option<Distrust>> {
    let at = position.last_log_id;
    if at < snapshot {
        return Ok(Some(Distrust::Old("there is a newer snapshot")));
    }
    let is_known = match at {
        // Entries up to the purged one were committed, and the log goes on from it.
        Some(id) => (log.has)(id)? || at == log.last_purged || snapshot == at,
        None => log.last_purged.is_none(),
    };
    let why = || format!("it stands at {at:?}, which neither the log nor a snapshot has");
    Ok((!is_known).then(|| Distrust::Damaged(why())))
}

/// Returns the state of the newest good snapshot, or an empty one.
fn rebuild(snapshots: &Snapshots, log: &LogFacts<'_>, taken: usize) -> io::Result<MachineState> {
    while let Some(file) = snapshots.current() {
        match file.machine() {
            Ok(machine) => {
                let position = file.meta().clone();
                let view = ViewState::Missing(Some(file));
                return Ok(MachineState::new(machine, position, view, taken));
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                snapshots.set_aside(&file, &error, log.last_purged)?;
            }
            Err(error) => return Err(error),
        }
    }
    match log.last_purged {
        None => {
            let position = SnapshotMeta::default();
            let view = ViewState::Missing(None);
            Ok(MachineState::new(Machine::new(), position, view, taken))
        }
        Some(purged) => Err(invalid(format!(
            "this node has neither a usable view nor a snapshot from which its log goes on (the \
             log begins after {purged}): remove the node from the cluster and rejoin it, with \
             an empty directory, under a new id; its peers send it the state"
        ))),
    }
}
