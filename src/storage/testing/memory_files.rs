//! A directory in memory that can lose power and fill up.
//!
//! It keeps synced and unsynced data apart, for contents and for names, so that
//! [`MemoryFiles::crash`] can return a disk as a power loss might leave it. It can fail any one
//! call, or that call and all after it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{FileHandle, Files};
use crate::util::random::Random;

/// Bytes that a crash keeps or loses as a whole. Real sectors are larger; small ones tear the small
/// records of tests in more ways.
const SECTOR_BYTES: usize = 64;

/// Unsynced data that survives a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Survival {
    /// None.
    Synced,
    /// All of it, as after a killed process.
    Everything,
    /// This many bytes of each file's unsynced writes, in the order they were made.
    Prefix(usize),
    /// Each sector and each name at random, from this seed.
    Sectors(u64),
}

/// Which calls fail. Only calls that change something are counted, from 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Fault {
    #[default]
    None,
    Only(u64),
    From(u64),
}

/// Lets a test fail or delay single kinds of calls. Each hook runs after its call took effect.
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

/// Files in memory. Clones share one disk.
#[derive(Clone, Default)]
pub struct MemoryFiles {
    disk: Arc<Mutex<Disk>>,
    hooks: Option<Arc<dyn Hooks>>,
}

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

#[derive(Clone, Default)]
struct Content {
    live: Vec<u8>,
    synced: Vec<u8>,
    pending: Vec<PendingWrite>,
}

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

    /// Returns the same disk, with hooks on the calls through the returned value.
    #[must_use]
    pub fn with_hooks(&self, hooks: Arc<dyn Hooks>) -> Self {
        Self { disk: Arc::clone(&self.disk), hooks: Some(hooks) }
    }

    /// Fails the `nth` changing call from now on (the first is 1), and only that one.
    pub fn fail_only(&self, nth: u64) {
        let mut disk = self.disk();
        disk.fault = Fault::Only(disk.operation_count + nth);
    }

    /// Fails the `nth` changing call from now on and all after it, as without power. The first
    /// write that fails may still have reached the disk.
    pub fn fail_from(&self, nth: u64) {
        let mut disk = self.disk();
        disk.fault = Fault::From(disk.operation_count + nth);
    }

    /// Sets whether files can neither be created nor grow.
    pub fn set_full(&self, is_full: bool) {
        self.disk().is_full = is_full;
    }

    /// Returns the number of changing calls.
    pub fn operation_count(&self) -> u64 {
        self.disk().operation_count
    }

    /// Returns the disk as a crash at this moment might leave it. `self` stays as it is.
    #[must_use]
    pub fn crash(&self, survival: Survival) -> Self {
        let disk = self.disk();
        let (mut names, mut random) = match survival {
            Survival::Everything => (disk.names.clone(), Random::new(0)),
            Survival::Synced | Survival::Prefix(_) => (disk.names_synced.clone(), Random::new(0)),
            Survival::Sectors(seed) => (disk.names_synced.clone(), Random::new(seed)),
        };
        if let Survival::Sectors(_) = survival {
            // Decide for each name alone: a directory may forget one removal and remember the next.
            for name in disk.names.keys().chain(disk.names_synced.keys()) {
                if disk.names.get(name) != disk.names_synced.get(name) && random.coin() {
                    match disk.names.get(name) {
                        Some(id) => names.insert(name.clone(), *id),
                        None => names.remove(name),
                    };
                }
            }
        }
        let contents = disk
            .contents
            .iter()
            .filter(|(id, _)| names.values().any(|named| named == *id))
            .map(|(id, content)| (*id, content.after_crash(survival, &mut random)))
            .collect();
        Self::synced(names, contents, disk.next_id)
    }

    /// Ends all injected failures, as for a new process on this disk.
    pub fn heal(&self) {
        self.disk().fault = Fault::None;
    }

    /// Changes the bytes of a file, as damage on the disk does.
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
                let mut left = prefix_bytes;
                for change in &self.pending {
                    change.apply(&mut bytes, left);
                    left -= left.min(change.bytes.len());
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

/// How a changing call ends.
#[derive(Clone, Copy)]
enum CallOutcome {
    Succeeds,
    /// The call may still change the disk, which its caller cannot know.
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
    /// Counts a changing call. Fails if an earlier call met a lasting fault: then nothing may change.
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
        self.hooks.iter().try_for_each(|hooks| hooks.opened())?;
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
        outcome.result()?;
        self.hooks.iter().try_for_each(|hooks| hooks.created())?;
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
