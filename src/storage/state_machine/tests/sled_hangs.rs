//! Tests the watchdog and the in-memory fallback with sled calls that never return.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::*;
use crate::state_store::flusher_thread::FlusherThread;
use crate::state_store::kv::{KvPairs, KvStore, KvWrite};
use crate::state_store::watchdog::WatchdogBackend;
use crate::testing::Hooks;
use crate::util::mutex::lock;

/// A timeout so short that a slow call may be treated as hung. The tests that use it pass in that
/// case too.
const TINY_TIMEOUT: Duration = Duration::from_millis(1);

/// Once activated, makes sled calls block until it is dropped.
struct HangTrigger {
    active: Arc<AtomicBool>,
    _until_dropped: SyncSender<()>,
}

impl HangTrigger {
    fn activate(&self) {
        self.active.store(true, Ordering::Release);
    }
}

/// A gate that every sled call passes first, and that blocks while the [`HangTrigger`] is active.
#[derive(Clone)]
struct CallGate {
    hang: Arc<AtomicBool>,
    end: Arc<Mutex<Receiver<()>>>,
}

impl CallGate {
    fn new() -> (Self, HangTrigger) {
        let (until_dropped, end) = sync_channel(1);
        let active = Arc::new(AtomicBool::new(false));
        let gate = Self { hang: Arc::clone(&active), end: Arc::new(Mutex::new(end)) };
        (gate, HangTrigger { active, _until_dropped: until_dropped })
    }

    fn block_if_active(&self) {
        if self.hang.load(Ordering::Acquire) {
            let _the_hang_was_dropped = lock(&self.end).recv();
        }
    }
}

/// A sled backend whose calls can be made to hang.
struct HangingBackend(SledBackend, CallGate);

impl KvBackend for HangingBackend {
    fn files(&self) -> &dyn Files {
        self.0.files()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn KvStore>> {
        self.1.block_if_active();
        Ok(Box::new(HangingKv(self.0.open(name)?, self.1.clone())))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn bytes(&self, name: &str) -> io::Result<u64> {
        self.0.bytes(name)
    }
}

struct HangingKv(Box<dyn KvStore>, CallGate);

impl KvStore for HangingKv {
    fn write(&self, changes: Vec<KvWrite>) -> io::Result<()> {
        self.1.block_if_active();
        self.0.write(changes)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.1.block_if_active();
        self.0.get(key)
    }

    fn rows_after(&self, key: &[u8]) -> io::Result<KvPairs> {
        self.1.block_if_active();
        self.0.rows_after(key)
    }

    fn sync(&self) -> io::Result<()> {
        self.1.block_if_active();
        self.0.sync()
    }
}

/// Opens a node with 120 log entries whose sled calls pass through `gate`.
fn open_with_gate(dir: &Path, gate: CallGate) -> Node {
    let options = Options {
        batch_interval: Duration::from_millis(1),
        ..Options::new(dir.to_owned(), CLUSTER)
    };
    let snapshots = recovery::open_snapshots(&options, None).expect("the snapshot store opens");
    let backend = Arc::new(HangingBackend(backend(&dir.join("state")), gate));
    let backend = WatchdogBackend::new(backend, Arc::clone(&snapshots), TINY_TIMEOUT);
    let has = |requested: LogId| Ok(requested.index <= 120);
    let facts = LogFacts { has: &has, last_purged: None };
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let flusher = recovery::open_in(Box::new(backend), &options, snapshots, &facts, fatal)
        .expect("the stores open");
    let shared = Arc::clone(&flusher.shared);
    *lock(&shared.flusher) =
        Some(FlusherThread::spawn(|| flusher.run()).expect("the thread starts"));
    let machine = StateMachine { shared: Arc::clone(&shared) };
    Node { machine, handle: MachineHandle { shared }, failures: Arc::default() }
}

#[tokio::test]
async fn snapshots_continue_when_sled_hangs() {
    let dir = directory();
    let (gate, hang) = CallGate::new();
    let mut node = open_with_gate(dir.path(), gate);
    node.apply(1..=60).await;
    node.snapshot().await;
    hang.activate();
    for last in [80, 100] {
        node.apply(last - 19..=last).await;
        let file = node.snapshot().await;
        assert_eq!(image(&file.machine().expect("the rows are valid")), image(&model(last)));
    }
    assert!(node.handle.view_hangs());
    node.apply(101..=120).await;
    // The hung thread must not block shutdown.
    node.close();
    drop(hang);
    let mut node = open(dir.path(), 1, 120);
    assert_eq!((node.applied(), node.image()), (Some(100), image(&model(100))));
    node.apply(101..=120).await;
    node.snapshot().await;
    assert!(!node.handle.view_hangs(), "sled is used again");
}

#[tokio::test]
async fn node_starts_when_sled_hangs_on_open() {
    let dir = directory();
    let mut node = open(dir.path(), 1, 120);
    node.apply(1..=60).await;
    node.snapshot().await;
    node.apply(61..=90).await;
    node.close();
    let (gate, hang) = CallGate::new();
    hang.activate();
    let mut node = open_with_gate(dir.path(), gate);
    assert_eq!((node.applied(), node.image()), (Some(60), image(&model(60))));
    node.apply(61..=100).await;
    let file = node.snapshot().await;
    assert_eq!(image(&file.machine().expect("the rows are valid")), image(&model(100)));
    assert!(node.handle.view_hangs());
    node.close();
    assert_eq!(names(&dir.path().join("state"), "state").len(), 1, "the one that hangs");
    let node = open(dir.path(), 1, 120);
    assert_eq!((node.applied(), node.image()), (Some(100), image(&model(100))));
}

/// A disk on which creating a file blocks until the test resumes it.
struct BlockingDisk {
    requested: SyncSender<()>,
    resumes: Mutex<Receiver<()>>,
}

impl Hooks for BlockingDisk {
    fn created(&self) -> io::Result<()> {
        // The test receives only the first signal, and resumes the disk by dropping its sender.
        let _ = self.requested.try_send(());
        let _ = lock(&self.resumes).recv();
        Ok(())
    }
}

#[test]
fn watchdog_does_not_fire_while_disk_hangs() {
    let dir = directory();
    let ((requested, is_requested), (resume, resumes)) = (sync_channel(1), sync_channel::<()>(1));
    let disk = MemoryFiles::new()
        .with_hooks(Arc::new(BlockingDisk { requested, resumes: Mutex::new(resumes) }));
    let snapshots = Snapshots::open_in(Arc::new(disk), CLUSTER, None).expect("the store opens");
    let (gate, hang) = CallGate::new();
    let backend = Arc::new(HangingBackend(backend(dir.path()), gate));
    let backend = WatchdogBackend::new(backend, Arc::new(snapshots), Duration::from_secs(1));
    let kv = backend.open("view").expect("the tree opens");
    hang.activate();
    std::thread::scope(|scope| {
        let written = scope.spawn(move || kv.sync());
        is_requested.recv().expect("the disk is asked");
        // Resume the disk and the sled call.
        drop((hang, resume));
        written.join().expect("the thread succeeds").expect("the slow write succeeds");
    });
    assert!(!backend.is_hung());
}
