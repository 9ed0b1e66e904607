//! A running hash of everything in a run: each packet sent and delivered, disk operation, applied
//! entry and client response, with its time. Equal hashes show that two runs were identical.

use std::cell::Cell;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The wall-clock time at which every run starts, in Unix milliseconds.
const START_WALL_MS: u64 = 1_800_000_000_000;

thread_local! {
    /// The time of this thread's run, for functions that cannot capture a [`Now`].
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
    /// The error of the wall clock of the process that is running.
    static WALL_ERROR_MS: Cell<i64> = const { Cell::new(0) };
}

/// Returns the wall-clock time of the running process, in Unix milliseconds.
pub(crate) fn wall_ms() -> u64 {
    (START_WALL_MS + NOW_MS.get()).saturating_add_signed(WALL_ERROR_MS.get())
}

/// Runs a process whose wall clock is wrong by `error_ms`.
pub(crate) fn with_wall_error(error_ms: i64, run: impl FnOnce()) {
    WALL_ERROR_MS.set(error_ms);
    run();
    WALL_ERROR_MS.set(0);
}

/// The simulated time in milliseconds since the start. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Now(Arc<AtomicU64>);

impl Now {
    pub(crate) fn ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Advances the time, and returns the new time.
    pub(crate) fn advance(&self, ms: u64) -> u64 {
        let now_ms = self.0.fetch_add(ms, Ordering::Relaxed) + ms;
        NOW_MS.set(now_ms);
        now_ms
    }
}

/// Locks a mutex, ignoring poisoning.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// FNV-1a over eight bytes at a time. It only has to tell runs apart.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let mut state = 0xcbf2_9ce4_8422_2325_u64 ^ bytes.len() as u64;
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last_word = [0; 8];
    last_word[..rest.len()].copy_from_slice(rest);
    for word in words.iter().chain([&last_word]) {
        state = (state ^ u64::from_le_bytes(*word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        state ^= state >> 29;
    }
    state
}

#[derive(Default)]
struct Lines {
    hash: u64,
    count: u64,
    kept: Vec<String>,
}

/// The hash so far, and the lines themselves if the run keeps them.
#[derive(Clone)]
pub(crate) struct Trace {
    now: Now,
    keeps: bool,
    lines: Arc<Mutex<Lines>>,
}

impl Trace {
    pub(crate) fn new(now: Now, keeps: bool) -> Self {
        Self { now, keeps, lines: Arc::default() }
    }

    /// Adds a line: what happened, numbers that identify it, and a hash of its content.
    pub(crate) fn note(&self, what: &str, numbers: &[u64], carried: u64) {
        self.add(what, numbers, carried, || format!("{numbers:?} {carried:x}"));
    }

    /// [`Trace::note`] with a readable text in place of the numbers.
    pub(crate) fn note_as(
        &self,
        what: &str,
        numbers: &[u64],
        carried: u64,
        shown: impl FnOnce() -> String,
    ) {
        self.add(what, numbers, carried, shown);
    }

    /// Adds a line that consists of readable text.
    pub(crate) fn note_text(&self, what: &str, text: &str) {
        self.add(what, &[], hash(text.as_bytes()), || text.to_owned());
    }

    fn add(&self, what: &str, numbers: &[u64], carried: u64, shown: impl FnOnce() -> String) {
        let mut lines = lock(&self.lines);
        let mut state = lines.hash ^ hash(what.as_bytes());
        for number in [self.now.ms(), carried].iter().chain(numbers) {
            state = (state ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            state ^= state >> 31;
        }
        lines.hash = state;
        lines.count += 1;
        if self.keeps {
            lines.kept.push(format!("{:>6} {what} {}", self.now.ms(), shown()));
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        lock(&self.lines).hash
    }

    pub(crate) fn count(&self) -> u64 {
        lock(&self.lines).count
    }

    pub(crate) fn take_lines(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.lines).kept)
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({:016x})", self.hash())
    }
}
