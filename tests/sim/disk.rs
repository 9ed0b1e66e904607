//! The disk of a simulated node. It can lose unsynced data, tear writes, fill up, and lose power at
//! any operation. Every mutating operation is traced.

use std::io;
use std::sync::{Arc, Mutex};

use oarlock_storage::disk::{FileHandle, Files};
use oarlock_storage::testing::MemoryFiles;
pub(crate) use oarlock_storage::testing::Survival;

use crate::fault_coverage::{FaultCoverage, FaultId};
use crate::trace::{Trace, hash, lock};

#[derive(Default)]
struct State {
    files: MemoryFiles,
    full: Option<FaultId>,
    renamed: u64,
    removed: u64,
}

/// One directory. Clones share it.
#[derive(Clone)]
pub(crate) struct SimDisk {
    id: u64,
    trace: Trace,
    coverage: FaultCoverage,
    state: Arc<Mutex<State>>,
}

impl SimDisk {
    pub(crate) fn new(id: u64, trace: Trace, coverage: FaultCoverage) -> Self {
        Self { id, trace, coverage, state: Arc::default() }
    }

    /// Returns another disk with the same files, as a copy made while no process writes.
    pub(crate) fn copied(&self, id: u64) -> Self {
        let files = self.files().crash(Survival::Everything);
        let state = State { files, ..State::default() };
        Self { id, state: Arc::new(Mutex::new(state)), ..self.clone() }
    }

    /// Makes the power fail after this many more mutating operations.
    pub(crate) fn fail_after(&self, calls: u64) {
        self.files().fail_from(calls + 1);
    }

    /// Sets whether the disk is out of space.
    pub(crate) fn set_full(&self, full: bool, fault: FaultId) {
        let mut state = lock(&self.state);
        state.files.set_full(full);
        state.full = full.then_some(fault);
    }

    /// Number of files that got their final name.
    pub(crate) fn renamed(&self) -> u64 {
        lock(&self.state).renamed
    }

    /// Number of names that a deletion or a rename has removed.
    pub(crate) fn unlinks(&self) -> u64 {
        let state = lock(&self.state);
        state.removed + state.renamed
    }

    /// Returns a copy of what a power cut would leave if no unsynced write survived.
    pub(crate) fn synced(&self) -> Arc<dyn Files> {
        Arc::new(self.files().crash(Survival::Synced))
    }

    /// Simulates a crash. Returns whether unsynced data was lost.
    ///
    /// [`Survival::Everything`] models a process crash on a running host: the next process reads
    /// the unsynced data, which a later power cut can still destroy.
    pub(crate) fn crash(&self, survival: Survival) -> bool {
        let state = &mut *lock(&self.state);
        state.files.heal();
        if survival == Survival::Everything {
            return false;
        }
        let left = state.files.crash(survival);
        left.set_full(state.full.is_some());
        let lost = left.image() != state.files.image();
        state.files = left;
        if lost {
            self.coverage.reach("an unsynced write lost");
        }
        lost
    }

    fn files(&self) -> MemoryFiles {
        lock(&self.state).files.clone()
    }

    fn change<T>(
        &self,
        what: &str,
        carried: u64,
        change: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.trace.note(what, &[self.id], carried);
        let changed = change();
        if let Err(error) = &changed
            && error.kind() == io::ErrorKind::StorageFull
            && let Some(fault) = lock(&self.state).full
        {
            self.coverage.mark_triggered(fault);
        }
        changed
    }
}

impl Files for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.files().list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        Ok(Arc::new(SimFile { disk: self.clone(), file: self.files().open(name)? }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let file = self.change("create", hash(name.as_bytes()), || self.files().create(name))?;
        Ok(Arc::new(SimFile { disk: self.clone(), file }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        lock(&self.state).renamed += 1;
        self.change("rename", hash(to.as_bytes()), || self.files().rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        lock(&self.state).removed += 1;
        self.change("remove", hash(name.as_bytes()), || self.files().remove(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.change("sync names", 0, || self.files().sync_dir())
    }
}

struct SimFile {
    disk: SimDisk,
    file: Arc<dyn FileHandle>,
}

impl FileHandle for SimFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.change("write", hash(bytes) ^ offset, || self.file.write_at(bytes, offset))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(bytes, offset)
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.change("sync", 0, || self.file.sync())
    }
}
