//! Protects the flusher against calls into sled that never return.
//!
//! sled has known deadlocks. A blocked flusher would write no more snapshots, and the log would
//! eventually fill the disk. Each store therefore runs on a dedicated thread, and the flusher waits
//! for each call with a timeout:
//!
//! ```text
//!  flusher -- job --------> thread `view` --> sled
//!          <- response ---
//!          no response for a minute while the disk is responsive: sled has hung
//! ```
//!
//! A hung thread keeps its files, its memory, and locks that all sled databases in the process
//! share (`concurrency_control` in sled 0.34). After one hang, all further calls therefore fail
//! immediately, so only one thread is lost. The flusher uses an in-memory store until the process
//! restarts.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use crate::codec::invalid;
use crate::disk::Files;
use crate::snapshot::Snapshots;
use crate::state_store::flusher_thread::lower_thread_priority;
use crate::state_store::kv::{KvBackend, KvPairs, KvStore, KvWrite};

/// Number of consecutive timeouts of [`STEP`] after which a call is considered hung. The wait is
/// split because a suspended process or VM then loses only one step, however long the suspension
/// lasts.
const STEPS: u32 = 12;
/// Timeout of one step, which gives one minute in total. The slowest legitimate calls read or sync
/// a large store and take seconds.
pub(crate) const STEP: Duration = Duration::from_secs(5);

type Job = Box<dyn FnOnce(&dyn KvStore) + Send>;

/// A backend wrapper that runs each store on a dedicated thread and detects hangs.
pub(crate) struct WatchdogBackend {
    backend: Arc<dyn KvBackend + Sync>,
    detector: Arc<HangDetector>,
}

impl WatchdogBackend {
    /// Wraps `backend`. `snapshots` must be on the same disk, because it is used to probe whether
    /// that disk is responsive.
    pub(crate) fn new(
        backend: Arc<dyn KvBackend + Sync>,
        snapshots: Arc<Snapshots>,
        step: Duration,
    ) -> Self {
        let detector = HangDetector { step, snapshots, is_hung: AtomicBool::new(false) };
        Self { backend, detector: Arc::new(detector) }
    }
}

impl KvBackend for WatchdogBackend {
    fn files(&self) -> &dyn Files {
        self.backend.files()
    }

    /// Opens a store on a thread of its own, so that calls into sled, which can deadlock, have a
    /// timeout.
    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>> {
        // After one hang, every further call would hang too.
        self.detector.check()?;

        // The thread opens the store itself, because that call can hang too. It then runs jobs
        // until `WatchdogKv` drops their sender.
        let backend = Arc::clone(&self.backend);
        let name = name.to_owned();
        let (jobs, inbox) = mpsc::sync_channel::<Job>(1);
        let (opened, response) = mpsc::sync_channel(1);
        let (alive, ended) = mpsc::sync_channel(1);
        let run = move || {
            // Dropping this sender tells `WatchdogKv` that the store is closed.
            let _alive_guard = alive;
            let kv = match backend.open(&name) {
                Ok(kv) => kv,
                Err(error) => {
                    // The caller may have timed out.
                    let _ = opened.send(Err(error));
                    return;
                }
            };
            // The caller may have timed out.
            let _ = opened.send(Ok(()));
            for job in inbox {
                job(&*kv);
            }
        };
        // "view" is another name for the state store.
        std::thread::Builder::new().name("view".to_owned()).spawn(run)?;

        let detector = Arc::clone(&self.detector);
        // If the open fails, dropping this handle waits for the thread to end, unless sled hangs.
        let kv = WatchdogKv { jobs: Some(jobs), ended, detector };
        self.detector.wait(&response)?;
        Ok(Box::new(kv))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.backend.remove(name)
    }

    fn bytes(&self, name: &str) -> io::Result<u64> {
        self.backend.bytes(name)
    }

    fn is_hung(&self) -> bool {
        self.detector.is_hung()
    }
}

/// Waits for responses from the store threads, and marks all stores as hung when one call times
/// out.
struct HangDetector {
    step: Duration,
    snapshots: Arc<Snapshots>,
    is_hung: AtomicBool,
}

impl HangDetector {
    fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::Acquire)
    }

    /// Fails if an earlier call has hung, because a new call would hang too.
    fn check(&self) -> io::Result<()> {
        if self.is_hung() { Err(hang_error()) } else { Ok(()) }
    }

    /// Waits for a thread's response for up to `STEPS` timeouts.
    ///
    /// If none arrives, sled is marked as hung. The wait is split into steps so that a suspended
    /// process loses only one of them, however long the suspension lasts.
    fn wait<T>(&self, response: &Receiver<io::Result<T>>) -> io::Result<T> {
        for step in 0..STEPS {
            if step > 0 {
                // Do not blame sled for a slow disk. This probe blocks for as long as the disk
                // does, which extends the deadline.
                let _ = self.snapshots.probe_disk();
            }
            match response.recv_timeout(self.step) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(invalid("the state store's thread has exited"));
                }
                Ok(response) => return response,
            }
        }

        self.is_hung.store(true, Ordering::Release);
        tracing::error!(
            "the state store (sled) is not responding, although the disk works; it is kept in \
             memory until this node restarts"
        );
        Err(hang_error())
    }
}

fn hang_error() -> io::Error {
    invalid("the state store (sled) is not responding")
}

/// A handle that sends each call to the thread that owns the store.
struct WatchdogKv {
    /// `None` only while it is dropped.
    jobs: Option<SyncSender<Job>>,
    /// Disconnected when the thread has closed the store.
    ended: Receiver<io::Result<()>>,
    detector: Arc<HangDetector>,
}

impl WatchdogKv {
    fn execute<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn KvStore) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.detector.check()?;
        let (reply, response) = mpsc::sync_channel(1);
        let job: Job = Box::new(move |kv| {
            // The caller may have timed out.
            let _ = reply.send(call(kv));
        });
        // If the thread has exited, the job and its reply channel are dropped, and `wait` fails.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(job));
        self.detector.wait(&response)
    }
}

impl KvStore for WatchdogKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        self.execute(move |kv| {
            // Ignore errors: the flusher makes the same call and has already logged a failure.
            let _ = lower_thread_priority();
            kv.write(changes)
        })
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let key = key.to_vec();
        self.execute(move |kv| kv.get(&key))
    }

    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs> {
        let key = key.to_vec();
        self.execute(move |kv| kv.rows_after(&key))
    }

    fn sync(&self) -> io::Result<()> {
        self.execute(|kv| kv.sync())
    }
}

impl Drop for WatchdogKv {
    fn drop(&mut self) {
        // Dropping the sender ends the thread's loop, and the thread closes the store.
        self.jobs = None;
        if !self.detector.is_hung() {
            // Wait until the store is closed or the close is considered hung.
            let _ = self.detector.wait(&self.ended);
        }
    }
}
