//! An in-memory directory that records every mutating call, together with the number of steps that
//! had been submitted and acknowledged at that time.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::disk::{FileHandle, Files};

/// The files of a directory and their bytes.
pub(super) type Image = BTreeMap<String, Vec<u8>>;

/// A call that modifies the disk or makes a change durable. Files are identified by number, because
/// they can be renamed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Call {
    Create {
        file: usize,
        name: String,
    },
    Write {
        file: usize,
        offset: usize,
        bytes: Vec<u8>,
    },
    Sync {
        file: usize,
    },
    Rename {
        file: usize,
        from: String,
        to: String,
    },
    Remove {
        name: String,
    },
    /// Makes the directory entries with this prefix durable: those of one recorded directory, or
    /// all of them.
    SyncDir {
        prefix: String,
    },
}

/// Progress of a script, in steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Progress {
    /// Steps that the store acknowledged as durable. `None` before it was open.
    pub(super) acknowledged: Option<usize>,
    /// Steps that were submitted to the store.
    pub(super) submitted: usize,
}

/// The initial disk image, the recorded calls, and the script's progress before each call.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Trace {
    pub(super) start: Image,
    pub(super) calls: Vec<Call>,
    progress: Vec<Progress>,
    now: Progress,
}

impl Trace {
    /// Returns the progress after the first `count` calls and before the next one.
    pub(super) fn progress_after(&self, count: usize) -> Progress {
        self.progress.get(count).copied().unwrap_or(self.now)
    }
}

/// The files after a trace of calls.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    pub(super) names: BTreeMap<String, usize>,
    pub(super) files: BTreeMap<usize, Vec<u8>>,
}

impl Content {
    pub(super) fn of(image: &Image) -> Self {
        let names = image.keys().cloned().zip(0..).collect();
        let files = image.values().cloned().enumerate().collect();
        Self { names, files }
    }

    pub(super) fn image(&self) -> Image {
        let bytes = |file: &usize| self.files.get(file).cloned().unwrap_or_default();
        self.names.iter().map(|(name, file)| (name.clone(), bytes(file))).collect()
    }

    pub(super) fn write(&mut self, file: usize, offset: usize, bytes: &[u8]) {
        let content = self.files.entry(file).or_default();
        let end = offset + bytes.len();
        content.resize(content.len().max(end), 0);
        content[offset..end].copy_from_slice(bytes);
    }

    pub(super) fn apply(&mut self, call: &Call) {
        match call {
            Call::Create { file, name } => {
                self.files.entry(*file).or_default();
                self.names.insert(name.clone(), *file);
            }
            Call::Write { file, offset, bytes } => self.write(*file, *offset, bytes),
            Call::Rename { file, from, to } => {
                self.names.remove(from);
                self.names.insert(to.clone(), *file);
            }
            Call::Remove { name } => {
                self.names.remove(name);
            }
            Call::Sync { .. } | Call::SyncDir { .. } => {}
        }
    }
}

#[derive(Default)]
struct State {
    content: Content,
    trace: Trace,
}

impl State {
    fn call(&mut self, call: Call) {
        self.content.apply(&call);
        self.trace.progress.push(self.trace.now);
        self.trace.calls.push(call);
    }

    fn named(&self, name: &str) -> io::Result<usize> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{name}: no such file"));
        self.content.names.get(name).copied().ok_or_else(missing)
    }
}

/// Records the calls to a directory. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Recorder {
    state: Arc<Mutex<State>>,
    /// The prefix of this directory's names, if multiple directories share one trace.
    prefix: String,
}

impl Recorder {
    pub(super) fn new(start: Image) -> Self {
        let content = Content::of(&start);
        let trace = Trace { start, ..Trace::default() };
        Self { state: Arc::new(Mutex::new(State { content, trace })), prefix: String::new() }
    }

    /// Returns the disk after the process was killed at call `count` while the host kept running.
    /// All written data is readable from the page cache, but unsynced data can still be lost.
    ///
    /// With `sync_failed`, the next call was an fsync that failed. The kernel then marks the
    /// affected pages as clean, so no later fsync makes them durable unless they are written again.
    pub(super) fn killed(trace: &Trace, count: usize, sync_failed: bool) -> Self {
        let mut content = Content::of(&trace.start);
        trace.calls[..count].iter().for_each(|call| content.apply(call));
        let failed = trace.calls.get(count).filter(|_| sync_failed);
        let mut calls = Vec::new();
        for call in trace.calls[..count].iter().rev() {
            let synced = |later: &Call| {
                matches!((later, call),
                (Call::Sync { file }, Call::Write { file: written, .. }) if file == written)
            };
            let lost = failed.is_some_and(synced) && !calls.iter().any(synced);
            if !lost {
                calls.push(call.clone());
            }
        }
        calls.reverse();
        let progress = vec![Progress::default(); calls.len()];
        let trace = Trace { start: trace.start.clone(), calls, progress, ..Trace::default() };
        Self { state: Arc::new(Mutex::new(State { content, trace })), prefix: String::new() }
    }

    pub(super) fn submitted(&self, steps: usize) {
        self.state().trace.now.submitted = steps;
    }

    pub(super) fn acknowledged(&self, steps: usize) {
        self.state().trace.now.acknowledged = Some(steps);
    }

    pub(super) fn trace(&self) -> Trace {
        self.state().trace.clone()
    }

    pub(super) fn image(&self) -> Image {
        self.state().content.image()
    }

    /// Returns a subdirectory whose calls are recorded in the same trace.
    pub(super) fn folder(&self, name: &str) -> Self {
        Self { state: Arc::clone(&self.state), prefix: format!("{name}/") }
    }

    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Files for Recorder {
    fn list(&self) -> io::Result<Vec<String>> {
        let own = |path: &String| path.strip_prefix(&self.prefix).map(str::to_owned);
        Ok(self.state().content.names.keys().filter_map(own).collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let file = self.state().named(&self.path(name))?;
        Ok(Arc::new(Handle { recorder: self.clone(), file }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let mut state = self.state();
        if state.content.names.contains_key(&self.path(name)) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = state.content.files.len();
        state.content.files.insert(file, Vec::new());
        state.call(Call::Create { file, name: self.path(name) });
        Ok(Arc::new(Handle { recorder: self.clone(), file }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        let file = state.named(&self.path(from))?;
        state.call(Call::Rename { file, from: self.path(from), to: self.path(to) });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.named(&self.path(name))?;
        state.call(Call::Remove { name: self.path(name) });
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.state().call(Call::SyncDir { prefix: self.prefix.clone() });
        Ok(())
    }
}

struct Handle {
    recorder: Recorder,
    file: usize,
}

impl FileHandle for Handle {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.recorder.state().call(Call::Write { file: self.file, offset, bytes: bytes.to_vec() });
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let state = self.recorder.state();
        let content = &state.content.files[&self.file];
        let short = || io::Error::new(io::ErrorKind::UnexpectedEof, "read past the end");
        buffer.copy_from_slice(content.get(start..start + buffer.len()).ok_or_else(short)?);
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.recorder.state().content.files[&self.file].len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        self.recorder.state().call(Call::Sync { file: self.file });
        Ok(())
    }
}
