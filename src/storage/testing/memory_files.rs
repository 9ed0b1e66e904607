//! An in-memory directory that can simulate power loss, I/O errors and a full disk.
//!
//! It tracks synced and unsynced state separately, both for file contents and for directory
//! entries, so that [`MemoryFiles::crash`] can return the disk as a power loss might leave it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{FileHandle, Files};
use crate::util::random::Random;

/// The unit that a crash keeps or loses atomically. Real sectors are larger, but small ones tear
/// the small records of tests in more ways.
const SECTOR_BYTES: usize = 64;

/// Selects which unsynced writes survive when a storage test simulates a crash of the in-memory
/// disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survival {
    /// Only synced data survives.
    Synced,
    /// All data survives, as when only the process is killed.
    Everything,
    /// For each file, this many bytes of its unsynced writes survive, in write order.
    Prefix(usize),
    /// Each sector and each directory change survives at random, based on this seed.
    Sectors(u64),
}

/// Selects the operations that fail. Only mutating operations are counted, starting at 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Fault {
    #[default]
    None,
    Only(u64),
    From(u64),
}

/// Callbacks with which a test fails or delays one kind of operation. Each hook runs after its
/// operation has taken effect.
pub trait Hooks: Send + Sync {
    fn opened(&self) -> io::Result<()> {
        Ok(())
    }

    fn created(&self) -> io::Result<()> {
        Ok(())
    }

    /// See [`Files::release_reserve`].
    fn release_reserve(&self) -> bool {
        false
    }
}

/// An in-memory [`Files`] implementation with crash simulation. Clones share the same disk.
#[derive(Clone, Default)]
pub struct MemoryFiles {
    disk: Arc<Mutex<Disk>>,
    hooks: Option<Arc<dyn Hooks>>,
}

/// The state of the simulated directory that storage tests use: its files, both as currently
/// visible and as last synced, and the injected faults.
#[derive(Default)]
struct Disk {
    names: BTreeMap<String, u64>,
    names_synced: BTreeMap<String, u64>,
    contents: BTreeMap<u64, Content>,
    next_id: u64,
    operation_count: u64,
    fault: Fault,
    is_full: bool,
}

/// The bytes of one simulated file in storage tests: the visible contents, the synced contents, and
/// the writes in between, which a simulated power loss may discard.
#[derive(Clone, Default)]
struct Content {
    live: Vec<u8>,
    synced: Vec<u8>,
    pending: Vec<PendingWrite>,
}

/// A write to a simulated file that has not been synced yet. A simulated power loss in a storage
/// test may keep all, part or none of it.
#[derive(Clone)]
struct PendingWrite {
    offset: usize,
    bytes: Vec<u8>,
}

impl PendingWrite {
    fn apply(&self, file: &mut Vec<u8>, bytes_max: usize) {
        let kept = &self.bytes[..self.bytes.len().min(bytes_max)];
        let end = self.offset + kept.len();
        if file.len() < end {
            file.resize(end, 0);
        }
        file[self.offset..end].copy_from_slice(kept);
    }
}

impl MemoryFiles {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a disk with one synced file.
    pub fn with_file(name: &str, bytes: Vec<u8>) -> Self {
        let names = BTreeMap::from([(name.to_owned(), 0)]);
        Self::synced(names, BTreeMap::from([(0, bytes)]), 1)
    }

    fn synced(names: BTreeMap<String, u64>, files: BTreeMap<u64, Vec<u8>>, next_id: u64) -> Self {
        let content = |live: Vec<u8>| Content { synced: live.clone(), live, pending: Vec::new() };
        let contents = files.into_iter().map(|(id, bytes)| (id, content(bytes))).collect();
        let disk =
            Disk { names_synced: names.clone(), names, contents, next_id, ..Disk::default() };
        Self { disk: Arc::new(Mutex::new(disk)), hooks: None }
    }

    /// Returns a handle to the same disk. The hooks apply only to operations through that handle.
    #[must_use]
    pub fn with_hooks(&self, hooks: Arc<dyn Hooks>) -> Self {
        Self { disk: Arc::clone(&self.disk), hooks: Some(hooks) }
    }

    /// Fails only the `nth` mutating operation from now on, counting from 1.
    pub fn fail_only(&self, nth: u64) {
        let mut disk = self.disk();
        disk.fault = Fault::Only(disk.operation_count + nth);
    }

    /// Fails the `nth` mutating operation from now on and all later ones, as after a power loss.
    /// The first failed write may still reach the disk.
    pub fn fail_from(&self, nth: u64) {
        let mut disk = self.disk();
        disk.fault = Fault::From(disk.operation_count + nth);
    }

    /// Simulates a full disk, on which files can be neither created nor extended.
    pub fn set_full(&self, is_full: bool) {
        self.disk().is_full = is_full;
    }

    /// Returns the number of mutating operations so far.
    pub fn operation_count(&self) -> u64 {
        self.disk().operation_count
    }

    /// Returns a copy of the disk as a crash at this moment might leave it. `self` is not changed.
    #[must_use]
    pub fn crash(&self, survival: Survival) -> Self {
        let disk = self.disk();
        let (mut names, mut random) = match survival {
            Survival::Everything => (disk.names.clone(), Random::new(0)),
            Survival::Synced | Survival::Prefix(_) => (disk.names_synced.clone(), Random::new(0)),
            Survival::Sectors(seed) => (disk.names_synced.clone(), Random::new(seed)),
        };
        if let Survival::Sectors(_) = survival {
            // Decide for each entry independently: a crash may lose one removal and keep a later
            // one.
            for name in disk.names.keys().chain(disk.names_synced.keys()) {
                let is_unsynced = disk.names.get(name) != disk.names_synced.get(name);
                if is_unsynced && random.coin() {
                    match disk.names.get(name) {
                        Some(id) => names.insert(name.clone(), *id),
                        None => names.remove(name),
                    };
                }
            }
        }

        // A file without a name is lost, even if its contents were synced.
        let mut contents = BTreeMap::new();
        for (id, content) in &disk.contents {
            if names.values().any(|named_id| named_id == id) {
                contents.insert(*id, content.after_crash(survival, &mut random));
            }
        }
        Self::synced(names, contents, disk.next_id)
    }

    /// Clears the injected failure, as for a new process on the same disk.
    pub fn heal(&self) {
        self.disk().fault = Fault::None;
    }

    /// Modifies the stored bytes of a file to simulate corruption.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.disk();
        let id = disk.names[name];
        let content = disk.content(id);
        content.pending.clear();
        change(&mut content.live);
        content.synced = content.live.clone();
    }

    /// Returns all files and their bytes, to check that nothing changed.
    pub fn image(&self) -> BTreeMap<String, Vec<u8>> {
        let disk = self.disk();
        let file = |id: &u64| disk.contents.get(id).map(|file| file.live.clone());
        disk.names.iter().filter_map(|(name, id)| Some((name.clone(), file(id)?))).collect()
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Content {
    fn after_crash(&self, survival: Survival, random: &mut Random) -> Vec<u8> {
        let mut bytes = self.synced.clone();
        match survival {
            Survival::Synced => {}
            Survival::Everything => bytes.clone_from(&self.live),
            Survival::Prefix(prefix_bytes) => {
                let mut bytes_left = prefix_bytes;
                for write in &self.pending {
                    write.apply(&mut bytes, bytes_left);
                    bytes_left = bytes_left.saturating_sub(write.bytes.len());
                }
            }
            Survival::Sectors(_) => {
                for start in (0..self.live.len()).step_by(SECTOR_BYTES) {
                    let end = self.live.len().min(start + SECTOR_BYTES);
                    if random.coin() {
                        bytes.resize(bytes.len().max(end), 0);
                        bytes[start..end].copy_from_slice(&self.live[start..end]);
                    }
                }
            }
        }
        bytes
    }
}

fn injected() -> io::Error {
    io::Error::other("injected fault")
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{name}: no such file"))
}

/// Whether a mutating operation on the simulated disk of storage tests succeeds or returns an
/// injected I/O error.
#[derive(Clone, Copy)]
enum CallOutcome {
    Succeeds,
    /// The operation returns an error, but may still have changed the disk.
    Fails,
}

impl CallOutcome {
    fn result(self) -> io::Result<()> {
        match self {
            Self::Succeeds => Ok(()),
            Self::Fails => Err(injected()),
        }
    }
}

impl Disk {
    /// Counts a mutating operation and decides its outcome. Returns an error if a permanent failure
    /// was already triggered, in which case the operation must change nothing.
    fn count_operation(&mut self) -> io::Result<CallOutcome> {
        self.operation_count += 1;
        match self.fault {
            Fault::From(nth) if self.operation_count > nth => Err(injected()),
            Fault::Only(nth) | Fault::From(nth) if self.operation_count == nth => {
                Ok(CallOutcome::Fails)
            }
            Fault::None | Fault::Only(_) | Fault::From(_) => Ok(CallOutcome::Succeeds),
        }
    }

    fn fail_if_full(&self) -> io::Result<()> {
        if self.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn content(&mut self, id: u64) -> &mut Content {
        self.contents.entry(id).or_default()
    }
}

impl Files for MemoryFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk().names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let id = *self.disk().names.get(name).ok_or_else(|| not_found(name))?;
        if let Some(hooks) = &self.hooks {
            hooks.opened()?;
        }
        Ok(Arc::new(MemoryFile { files: self.clone(), id }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let mut disk = self.disk();
        if disk.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let outcome = disk.count_operation()?;
        disk.fail_if_full()?;

        let id = disk.next_id;
        disk.next_id += 1;
        disk.contents.insert(id, Content::default());
        disk.names.insert(name.into(), id);
        drop(disk);

        // An injected failure is reported only now, so the caller must cope with a leftover file.
        outcome.result()?;
        if let Some(hooks) = &self.hooks {
            hooks.created()?;
        }
        Ok(Arc::new(MemoryFile { files: self.clone(), id }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk();
        disk.count_operation()?.result()?;
        let id = disk.names.remove(from).ok_or_else(|| not_found(from))?;
        disk.names.insert(to.into(), id);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk();
        disk.count_operation()?.result()?;
        disk.names.remove(name).map(|_| ()).ok_or_else(|| not_found(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut disk = self.disk();
        disk.count_operation()?.result()?;
        disk.names_synced = disk.names.clone();
        Ok(())
    }

    fn release_reserve(&self) -> io::Result<bool> {
        Ok(self.hooks.as_ref().is_some_and(|hooks| hooks.release_reserve()))
    }
}

/// An open file on the simulated in-memory disk that storage tests use in place of a real file.
struct MemoryFile {
    files: MemoryFiles,
    id: u64,
}

impl MemoryFile {
    fn change(&self, change: PendingWrite) -> io::Result<()> {
        let mut disk = self.files.disk();
        let outcome = disk.count_operation()?;
        if change.offset + change.bytes.len() > disk.content(self.id).live.len() {
            disk.fail_if_full()?;
        }
        let content = disk.content(self.id);
        change.apply(&mut content.live, usize::MAX);
        content.pending.push(change);
        outcome.result()
    }
}

impl FileHandle for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.files.disk().content(self.id).live.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let mut disk = self.files.disk();
        let live = &disk.content(self.id).live;
        let Some(bytes) = start.checked_add(buffer.len()).and_then(|end| live.get(start..end))
        else {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "read past the end"));
        };
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.change(PendingWrite { offset, bytes: bytes.to_vec() })
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.files.disk();
        disk.count_operation()?.result()?;
        let content = disk.content(self.id);
        for change in std::mem::take(&mut content.pending) {
            change.apply(&mut content.synced, usize::MAX);
        }
        Ok(())
    }
}
