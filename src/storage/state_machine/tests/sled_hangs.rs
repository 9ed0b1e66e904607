//! Calls into the trees of the view that never return.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::*;
use crate::state_store::flusher_thread::FlusherThread;
use crate::state_store::kv::{KvPairs, KvStore, KvWrite};
use crate::state_store::watchdog::WatchdogBackend;
use crate::testing::Hooks;
use crate::util::mutex::lock;

/// Too short for a call that is only slow. The tests that use it hold also if such a call counts as one that hangs.
const TINY_TIMEOUT: Duration = Duration::from_millis(1);

/// Makes calls hang until it is dropped.
struct HangTrigger {
    active: Arc<AtomicBool>,
    _until_dropped: SyncSender<()>,
}

impl HangTrigger {
    fn activate(&self) {
        self.active.store(true, Ordering::Release);
    }
}

/// What the calls of a tree ask before they do anything.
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

/// Sled, whose calls hang on request.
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

/// Opens a node whose log has the first 120 entries, and whose trees hang on request.
fn open_with_gate(dir: &Path, gate: CallGate) -> Node {
    let options = Options {
        batch_interval: Duration::from_millis(1),
        ..Options::new(dir.to_owned(), CLUSTER)
    };
    let snapshots = recovery::open_snapshots(&options, None).expect("snapshots");
    let backend = Arc::new(HangingBackend(backend(&dir.join("state")), gate));
    let backend = WatchdogBackend::new(backend, Arc::clone(&snapshots), TINY_TIMEOUT);
    let has = |requested: LogId| Ok(requested.index <= 120);
    let facts = LogFacts { has: &has, last_purged: None };
    let fatal = Arc::new(|why: &str| panic!("{why}"));
    let flusher =
        recovery::open_in(Box::new(backend), &options, snapshots, &facts, fatal).expect("it opens");
    let shared = Arc::clone(&flusher.shared);
    *lock(&shared.flusher) = Some(FlusherThread::spawn(|| flusher.run()).expect("a thread"));
    let machine = StateMachine { shared: Arc::clone(&shared) };
    Node { machine, handle: MachineHandle { shared }, failures: Arc::default() }
}

#[tokio::test]
async fn snapshots_go_on_when_a_call_into_sled_never_returns() {
    let dir = directory();
    let (gate, hang) = CallGate::new();
    let mut node = open_with_gate(dir.path(), gate);
    node.apply(1..=60).await;
    node.snapshot().await;
    hang.activate();
    for last in [80, 100] {
        node.apply(last - 19..=last).await;
        let file = node.snapshot().await;
        assert_eq!(image(&file.machine().expect("its rows are a state")), image(&model(last)));
    }
    assert!(node.handle.view_hangs());
    node.apply(101..=120).await;
    // The thread that hangs holds up no stop.
    node.close();
    drop(hang);
    let mut node = open(dir.path(), 1, 120);
    assert_eq!((node.applied(), node.image()), (Some(100), image(&model(100))));
    node.apply(101..=120).await;
    node.snapshot().await;
    assert!(!node.handle.view_hangs(), "sled is used again");
}

#[tokio::test]
async fn a_node_starts_although_its_view_cannot_be_opened_or_read() {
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
    assert_eq!(image(&file.machine().expect("its rows are a state")), image(&model(100)));
    assert!(node.handle.view_hangs());
    node.close();
    assert_eq!(names(&dir.path().join("state"), "state").len(), 1, "the one that hangs");
    let node = open(dir.path(), 1, 120);
    assert_eq!((node.applied(), node.image()), (Some(100), image(&model(100))));
}

/// A disk that answers only when the test lets it.
struct BlockingDisk {
    requested: SyncSender<()>,
    resumes: Mutex<Receiver<()>>,
}

impl Hooks for BlockingDisk {
    fn created(&self) -> io::Result<()> {
        // The test takes only the first signal, and answers by dropping its sender.
        let _ = self.requested.try_send(());
        let _ = lock(&self.resumes).recv();
        Ok(())
    }
}

#[test]
fn sled_is_not_given_up_while_the_disk_itself_hangs() {
    let dir = directory();
    let ((requested, is_requested), (resume, resumes)) = (sync_channel(1), sync_channel::<()>(1));
    let disk = MemoryFiles::new()
        .with_hooks(Arc::new(BlockingDisk { requested, resumes: Mutex::new(resumes) }));
    let snapshots = Snapshots::open_in(Arc::new(disk), CLUSTER, None).expect("snapshots");
    let (gate, hang) = CallGate::new();
    let backend = Arc::new(HangingBackend(backend(dir.path()), gate));
    let backend = WatchdogBackend::new(backend, Arc::new(snapshots), Duration::from_secs(1));
    let kv = backend.open("view").expect("a tree");
    hang.activate();
    std::thread::scope(|scope| {
        let written = scope.spawn(move || kv.sync());
        is_requested.recv().expect("the disk is asked");
        // The disk is back, and so is everything that waited for it.
        drop((hang, resume));
        written.join().expect("no panic").expect("it was only slow");
    });
    assert!(!backend.is_hung());
}
