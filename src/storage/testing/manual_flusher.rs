//! The state machine with a writer that the caller moves step by step, on files of any kind. A
//! simulation runs the real writer with it; only sled is replaced.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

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
use crate::util::mutex::lock;

/// Runs the steps of the view's writer.
pub struct ManualFlusher(Flusher);

/// Opens the state machine of a node from its directories of snapshots and of views.
pub fn open(
    snapshots: Arc<dyn Files>,
    stores: Arc<dyn Files>,
    cluster_id: u128,
    log: &LogFacts<'_>,
    fatal: Fatal,
) -> io::Result<(StateMachine, MachineHandle, ManualFlusher)> {
    let snapshots = Arc::new(Snapshots::open_in(snapshots, cluster_id, log.last_purged)?);
    let backend = Box::new(FileBackend(stores));
    // Without an interval the writer never pauses. Few rows at a time take many to one position.
    let batch_interval = Duration::ZERO;
    let batch_rows_max = 16;
    let options =
        Options { batch_interval, batch_rows_max, ..Options::new(PathBuf::new(), cluster_id) };
    let flusher = recovery::open_in(backend, &options, snapshots, log, fatal)?;
    let shared = Arc::clone(&flusher.shared);
    let machine = StateMachine { shared: Arc::clone(&shared) };
    Ok((machine, MachineHandle { shared }, ManualFlusher(flusher)))
}

impl ManualFlusher {
    /// Whether the writer has something to do.
    pub fn has_work(&self) -> bool {
        self.0.shared.lock().has_work()
    }

    #[cfg(test)]
    pub(crate) fn store(&self) -> Option<&crate::state_store::StateStore> {
        self.0.store.as_ref()
    }

    /// Runs all steps until a stop, as the writer's thread does.
    #[cfg(test)]
    pub(crate) fn run(mut self) {
        self.0.run_loop();
    }

    /// Does the next step, if there is one.
    pub fn work(&mut self) {
        let next = self.0.shared.lock().next(true);
        if let Some(work) = next {
            // The caller sets the pace, so the returned pause does not apply.
            let _ = self.0.perform(work);
        }
    }
}

const KIND: u8 = 0x54;

/// Trees that are a file each: all writes, one after the other. A write that a power cut tore ends the
/// tree.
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
        let mut left = &bytes[..];
        while let Ok(frame) = codec::parse(left, end.chain) {
            let Ok(changes) = codec::decode(frame.payload) else { break };
            rows.write(changes)?;
            end.advance(frame.bytes, frame.checksum);
            left = &left[frame.bytes..];
        }
        Ok(Box::new(FileKv { files: Arc::clone(&self.0), file, rows, end: Mutex::new(end) }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if self.0.list()?.iter().any(|known| known == name) { self.0.remove(name) } else { Ok(()) }
    }
}

/// Where the next write goes. Each checksum seeds the next one, so that nothing counts that was written behind a
/// torn write.
#[derive(Default)]
struct AppendPosition {
    offset: u64,
    chain: u32,
}

impl AppendPosition {
    fn advance(&mut self, bytes: usize, checksum: u32) {
        self.offset += bytes as u64;
        self.chain = checksum;
    }
}

struct FileKv {
    files: Arc<dyn Files>,
    file: Arc<dyn FileHandle>,
    /// What the file says up to `end`.
    rows: MemoryKv,
    end: Mutex<AppendPosition>,
}

impl KvStore for FileKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        let end = &mut *lock(&self.end);
        let mut bytes = Vec::new();
        codec::frame(KIND, end.chain, &mut bytes, |out| codec::encode_into(&changes, out));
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
