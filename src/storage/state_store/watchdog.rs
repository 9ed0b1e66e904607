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
use crate::state_store::flusher_thread::yield_to_others;
use crate::state_store::kv::{Change, Rows, Tree, Trees};

/// Waits for one answer, of [`STEP`] each. A process or machine that was suspended notices one of them, however long it
/// stood still.
const STEPS: u32 = 12;
/// Twelve of these are a minute. The slowest calls read or sync a large view, and take seconds.
pub(crate) const STEP: Duration = Duration::from_secs(5);

type Job = Box<dyn FnOnce(&dyn Tree) + Send>;

/// Opens each tree in a thread of its own.
pub(crate) struct TreeThreads {
    trees: Arc<dyn Trees + Sync>,
    patience: Arc<Patience>,
}

impl TreeThreads {
    /// The snapshots are on the disk of the trees.
    pub(crate) fn new(
        trees: Arc<dyn Trees + Sync>,
        snapshots: Arc<Snapshots>,
        step: Duration,
    ) -> Self {
        let patience = Patience { step, snapshots, is_over: AtomicBool::new(false) };
        Self { trees, patience: Arc::new(patience) }
    }
}

impl Trees for TreeThreads {
    fn files(&self) -> &dyn Files {
        self.trees.files()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Tree>> {
        self.patience.lasts()?;
        let trees = Arc::clone(&self.trees);
        let name = name.to_owned();
        let (jobs, inbox) = mpsc::sync_channel::<Job>(1);
        let (opened, answer) = mpsc::sync_channel(1);
        let (alive, ended) = mpsc::sync_channel(1);
        let run = move || {
            let _alive_guard = alive;
            let tree = match trees.open(&name) {
                Ok(tree) => tree,
                Err(error) => {
                    // The caller may have given up.
                    let _ = opened.send(Err(error));
                    return;
                }
            };
            // The caller may have given up.
            let _ = opened.send(Ok(()));
            for job in inbox {
                job(&*tree);
            }
        };
        std::thread::Builder::new().name("view".to_owned()).spawn(run)?;
        let patience = Arc::clone(&self.patience);
        let tree = ThreadedTree { jobs: Some(jobs), ended, patience };
        self.patience.wait(&answer)?;
        Ok(Box::new(tree))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.trees.remove(name)
    }

    fn hang(&self) -> bool {
        self.patience.is_over()
    }
}

/// Waits for the threads, and gives all of them up once one does not answer.
struct Patience {
    step: Duration,
    snapshots: Arc<Snapshots>,
    is_over: AtomicBool,
}

impl Patience {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Acquire)
    }

    /// Fails if a call hangs: another one would do so too.
    fn lasts(&self) -> io::Result<()> {
        if self.is_over() { Err(no_answer()) } else { Ok(()) }
    }

    /// Waits for the answer of a thread.
    fn wait<T>(&self, answer: &Receiver<io::Result<T>>) -> io::Result<T> {
        for step in 0..STEPS {
            if step > 0 {
                // A slow disk makes the steps longer, and one that hangs does not let them pass.
                let _ = self.snapshots.try_disk();
            }
            match answer.recv_timeout(self.step) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(invalid("its thread has ended")),
                Ok(answer) => return answer,
            }
        }
        self.is_over.store(true, Ordering::Release);
        tracing::error!(
            "sled hangs, although the disk works: the view of the state is in memory until this node restarts"
        );
        Err(no_answer())
    }
}

fn no_answer() -> io::Error {
    invalid("sled hangs")
}

struct ThreadedTree {
    /// `None` only while it is dropped.
    jobs: Option<SyncSender<Job>>,
    /// Disconnected when the thread has closed the tree.
    ended: Receiver<io::Result<()>>,
    patience: Arc<Patience>,
}

impl ThreadedTree {
    fn ask<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Tree) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.patience.lasts()?;
        let (reply, answer) = mpsc::sync_channel(1);
        let job: Job = Box::new(move |tree| {
            // The caller may have given up.
            let _ = reply.send(call(tree));
        });
        // Without a thread the job is dropped, and the answer with it.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(job));
        self.patience.wait(&answer)
    }
}

impl Tree for ThreadedTree {
    fn write(&self, changes: Vec<Change>) -> io::Result<()> {
        self.ask(move |tree| {
            // The writer thread has logged a failure of this call already.
            let _ = yield_to_others();
            tree.write(changes)
        })
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let key = key.to_vec();
        self.ask(move |tree| tree.get(&key))
    }

    fn rows_after(&self, key: &[u8]) -> io::Result<Rows> {
        let key = key.to_vec();
        self.ask(move |tree| tree.rows_after(&key))
    }

    fn sync(&self) -> io::Result<()> {
        self.ask(|tree| tree.sync())
    }
}

impl Drop for ThreadedTree {
    fn drop(&mut self) {
        self.jobs = None;
        if !self.patience.is_over() {
            // The wait ends when the tree is closed, or the patience is used up.
            let _ = self.patience.wait(&self.ended);
        }
    }
}
