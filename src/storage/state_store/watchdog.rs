//! Trees in threads of their own, because a call into sled may never return.
//!
//! ```text
//!  writer -- call ---> thread `view` -> sled
//!         <- answer --
//!         or none for a minute, although the disk works: sled hangs
//! ```
//! The thread that hangs keeps its files, its memory, and locks that all trees of sled in a process share
//! (`concurrency_control` in sled 0.34). So no tree can be used after such a call until the process restarts, and only
//! one thread is lost.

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

/// Waits for one answer, of [`STEP`] each. A process or machine that was suspended notices one of them, however long it
/// stood still.
const STEPS: u32 = 12;
/// Twelve of these are a minute. The slowest calls read or sync a large view, and take seconds.
pub(crate) const STEP: Duration = Duration::from_secs(5);

type Job = Box<dyn FnOnce(&dyn KvStore) + Send>;

/// Opens each tree in a thread of its own.
pub(crate) struct WatchdogBackend {
    backend: Arc<dyn KvBackend + Sync>,
    detector: Arc<HangDetector>,
}

impl WatchdogBackend {
    /// The snapshots are on the disk of the trees.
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

    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>> {
        self.detector.check()?;
        let backend = Arc::clone(&self.backend);
        let name = name.to_owned();
        let (jobs, inbox) = mpsc::sync_channel::<Job>(1);
        let (opened, response) = mpsc::sync_channel(1);
        let (alive, ended) = mpsc::sync_channel(1);
        let run = move || {
            let _alive_guard = alive;
            let kv = match backend.open(&name) {
                Ok(kv) => kv,
                Err(error) => {
                    // The caller may have given up.
                    let _ = opened.send(Err(error));
                    return;
                }
            };
            // The caller may have given up.
            let _ = opened.send(Ok(()));
            for job in inbox {
                job(&*kv);
            }
        };
        std::thread::Builder::new().name("view".to_owned()).spawn(run)?;
        let detector = Arc::clone(&self.detector);
        let kv = WatchdogKv { jobs: Some(jobs), ended, detector };
        self.detector.wait(&response)?;
        Ok(Box::new(kv))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.backend.remove(name)
    }

    fn is_hung(&self) -> bool {
        self.detector.is_hung()
    }
}

/// Waits for the threads, and gives all of them up once one does not answer.
struct HangDetector {
    step: Duration,
    snapshots: Arc<Snapshots>,
    is_hung: AtomicBool,
}

impl HangDetector {
    fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::Acquire)
    }

    /// Fails if a call hangs: another one would do so too.
    fn check(&self) -> io::Result<()> {
        if self.is_hung() { Err(hang_error()) } else { Ok(()) }
    }

    /// Waits for the answer of a thread.
    fn wait<T>(&self, response: &Receiver<io::Result<T>>) -> io::Result<T> {
        for step in 0..STEPS {
            if step > 0 {
                // A slow disk makes the steps longer, and one that hangs does not let them pass.
                let _ = self.snapshots.probe_disk();
            }
            match response.recv_timeout(self.step) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(invalid("its thread has ended")),
                Ok(response) => return response,
            }
        }
        self.is_hung.store(true, Ordering::Release);
        tracing::error!(
            "sled hangs, although the disk works: the view of the state is in memory until this node restarts"
        );
        Err(hang_error())
    }
}

fn hang_error() -> io::Error {
    invalid("sled hangs")
}

struct WatchdogKv {
    /// `None` only while it is dropped.
    jobs: Option<SyncSender<Job>>,
    /// Disconnected when the thread has closed the tree.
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
            // The caller may have given up.
            let _ = reply.send(call(kv));
        });
        // Without a thread the job is dropped, and the answer with it.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(job));
        self.detector.wait(&response)
    }
}

impl KvStore for WatchdogKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        self.execute(move |kv| {
            // The writer thread has logged a failure of this call already.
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
        self.jobs = None;
        if !self.detector.is_hung() {
            // The wait ends when the tree is closed, or the patience is used up.
            let _ = self.detector.wait(&self.ended);
        }
    }
}
