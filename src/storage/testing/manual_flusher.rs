//! A state machine whose flusher is stepped by the caller instead of by a thread.
//!
//! The simulation uses it to run the real flusher deterministically. Only sled is replaced, by a
//! simple key-value store on top of [`Files`]. The benchmark of counts keeps sled.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_core::limits::Limits;
use oarlock_core::machine::Machine;

use crate::codec;
use crate::disk::{FileHandle, Files};
use crate::log::Fatal;
use crate::options::Options;
use crate::snapshot::Snapshots;
use crate::state_machine::flusher::Flusher;
use crate::state_machine::recovery::{self, LogFacts};
use crate::state_machine::{MachineHandle, StateMachine};
use crate::state_store::kv::{KvBackend, KvPairs, KvStore, KvWrite};
use crate::state_store::memory_kv::MemoryKv;
use crate::state_store::sled_kv::SledBackend;
use crate::util::mutex::lock;

/// The flusher of a state machine, run one task at a time by a test.
pub struct ManualFlusher(Flusher);

/// Opens a state machine on the given directories for snapshots and for state stores.
pub fn open(
    snapshots: Arc<dyn Files>,
    stores: Arc<dyn Files>,
    cluster_id: u128,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle, ManualFlusher)> {
    let snapshots = Arc::new(Snapshots::open_in(snapshots, cluster_id, log.last_purged)?);
    open_with_snapshots(snapshots, stores, cluster_id, log, fatal)
}

/// Like [`open`], with snapshots that are already open.
pub fn open_with_snapshots(
    snapshots: Arc<Snapshots>,
    stores: Arc<dyn Files>,
    cluster_id: u128,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle, ManualFlusher)> {
    open_with_options(snapshots, stores, &options(cluster_id), log, fatal)
}

/// Returns the options of [`open`]. A zero interval disables throttling. Small batches make most
/// checkpoints span multiple batches, and a small allowance lets short runs reach a compaction.
pub(crate) fn options(cluster_id: u128) -> Options {
    Options {
        batch_interval: Duration::ZERO,
        batch_rows_max: 16,
        obsolete_bytes_allowed: 64 * 1024,
        ..Options::new(PathBuf::new(), cluster_id)
    }
}

pub(crate) fn open_with_options(
    snapshots: Arc<Snapshots>,
    stores: Arc<dyn Files>,
    options: &Options,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle, ManualFlusher)> {
    recovery::open_in(Box::new(FileBackend(stores)), options, snapshots, log, fatal)
        .map(with_handles)
}

/// Opens a state machine with sled and the default batch size, in the data directory `dir`.
pub fn open_with_sled(
    snapshots: Arc<Snapshots>,
    dir: PathBuf,
    cluster_id: u128,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle, ManualFlusher)> {
    let options = Options { batch_interval: Duration::ZERO, ..Options::new(dir, cluster_id) };
    let backend = Box::new(SledBackend::open(&options.dir.join("state"), options.cache_bytes)?);
    recovery::open_in(backend, &options, snapshots, log, fatal).map(with_handles)
}

fn with_handles(flusher: Flusher) -> (StateMachine, MachineHandle, ManualFlusher) {
    let shared = Arc::clone(&flusher.shared);
    let machine = StateMachine { shared: Arc::clone(&shared) };
    (machine, MachineHandle { shared }, ManualFlusher(flusher))
}

impl ManualFlusher {
    /// Sets the limits of the state machine. Call this before it applies an entry.
    pub fn set_limits(&self, limits: Limits) {
        self.0.shared.lock().machine.copy_limits_from(&Machine::with_limits(limits));
    }

    /// Returns whether the flusher has pending work.
    pub fn has_work(&self) -> bool {
        self.0.shared.lock().has_work()
    }

    #[cfg(test)]
    pub(crate) fn store(&self) -> Option<&crate::state_store::StateStore> {
        self.0.store.as_ref()
    }

    /// Runs the flusher until the state machine stops, as its thread would.
    #[cfg(test)]
    pub(crate) fn run(mut self) {
        self.0.run_loop();
    }

    /// Performs the next task, if there is one.
    pub fn work(&mut self) {
        let task = self.0.shared.lock().next(true);
        if let Some(task) = task {
            // The caller sets the pace, so the returned pause does not apply.
            let _ = self.0.perform(task);
        }
    }
}

const KIND: u8 = 0x54;

/// A backend that keeps each key-value store in one append-only file of write batches. Opening a
/// store replays its file up to the first torn write.
struct FileBackend(Arc<dyn Files>);

impl KvBackend for FileBackend {
    fn files(&self) -> &dyn Files {
        &*self.0
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>> {
        let exists = self.0.list()?.iter().any(|known| known == name);
        let file = if exists { self.0.open(name)? } else { self.0.create(name)? };
        let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
        file.read_at(&mut bytes, 0)?;

        let rows = MemoryKv::default();
        let mut end = AppendPosition::default();
        let mut rest = &bytes[..];
        while let Ok(frame) = codec::parse(rest, end.seed) {
            let Ok(changes) = codec::decode(frame.payload) else { break };
            rows.write(changes)?;
            end.advance(frame.bytes, frame.checksum);
            rest = &rest[frame.bytes..];
        }
        Ok(Box::new(FileKv { files: Arc::clone(&self.0), file, rows, end: Mutex::new(end) }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if self.0.list()?.iter().any(|known| known == name) { self.0.remove(name) } else { Ok(()) }
    }

    fn bytes(&self, name: &str) -> io::Result<u64> {
        self.0.open(name)?.size()
    }
}

/// The offset and checksum seed for the next write. Each checksum seeds the next frame, so that
/// stale frames after a torn write are not replayed.
#[derive(Default)]
struct AppendPosition {
    offset: u64,
    seed: u32,
}

impl AppendPosition {
    fn advance(&mut self, bytes: usize, checksum: u32) {
        self.offset += bytes as u64;
        self.seed = checksum;
    }
}

/// A simple key-value store that appends writes to one file and replays them on opening. It
/// replaces sled in the deterministic simulation, where the file is on a simulated disk.
struct FileKv {
    files: Arc<dyn Files>,
    file: Arc<dyn FileHandle>,
    /// The result of replaying the file up to `end`.
    rows: MemoryKv,
    end: Mutex<AppendPosition>,
}

impl KvStore for FileKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        let end = &mut *lock(&self.end);
        let mut bytes = Vec::new();
        codec::frame(KIND, end.seed, &mut bytes, |out| codec::encode_into(&changes, out));
        self.file.write_at(&bytes, end.offset)?;
        let checksum = bytes.last_chunk().map_or(0, |last| u32::from_le_bytes(*last));
        end.advance(bytes.len(), checksum);
        self.rows.write(changes)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.rows.get(key)
    }

    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs> {
        self.rows.rows_after(key)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()?;
        self.files.sync_dir()
    }
}
