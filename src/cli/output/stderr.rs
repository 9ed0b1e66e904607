//! Non-blocking output to stderr, for the log of a node and the messages of a command.
//!
//! A write to stderr can block indefinitely, for example when a log collector hangs or a disk is
//! full. That must not stall a node or a lease renewal, so a dedicated thread does the writing, and
//! lines are dropped when its queue is full.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SIGTTOU, SigSet};

/// Capacity of the queue. Further lines are dropped.
const QUEUE_CAPACITY: usize = 1024;
/// Maximum time that a caller waits for its line to be written. The write usually completes sooner,
/// so that no line is lost when the process exits.
const WRITE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum time that an exiting command waits for a stalled stderr.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A line that is queued for the thread that writes to stderr. The thread signals `written`
/// afterwards, so that the caller can wait with a timeout instead of blocking on a stuck stderr.
struct LogLine {
    text: Vec<u8>,
    written: SyncSender<()>,
}

/// `None` if the writer thread could not start.
static QUEUE: OnceLock<Option<SyncSender<LogLine>>> = OnceLock::new();
/// True if the last write timed out. Callers do not wait again until the writer makes progress.
static IS_STUCK: AtomicBool = AtomicBool::new(false);

fn start_writer() -> Option<SyncSender<LogLine>> {
    let (sender, receiver) = sync_channel(QUEUE_CAPACITY);
    thread::Builder::new().name("stderr".into()).spawn(move || write_lines(&receiver)).ok()?;
    Some(sender)
}

fn write_lines(queue: &Receiver<LogLine>) {
    // After `stty tostop`, a write from the terminal's background would suspend the whole process.
    // `oarlock run` is in the background while its command has the terminal.
    let _ = SigSet::from(SIGTTOU).thread_block();

    for LogLine { text, written } in queue {
        let _ = io::stderr().write_all(&text);
        IS_STUCK.store(false, Relaxed);
        // The caller may have stopped waiting.
        let _ = written.try_send(());
    }
}

/// Queues a line, and returns when it has been written or the timeout expires.
fn enqueue(text: Vec<u8>, timeout: Duration) {
    // A process at its limit on threads must still be able to report that, even if it may block.
    let Some(queue) = QUEUE.get_or_init(start_writer) else {
        let _ = io::stderr().write_all(&text);
        return;
    };

    let (written, confirmation) = sync_channel(1);
    let is_queued = queue.try_send(LogLine { text, written }).is_ok();

    // A dropped line is never confirmed. Without a wait, a missing confirmation means nothing.
    if !is_queued || timeout.is_zero() {
        return;
    }
    if confirmation.recv_timeout(timeout).is_err() {
        IS_STUCK.store(true, Relaxed);
    }
}

/// A writer for stderr that blocks for at most [`WRITE_TIMEOUT`] per line.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let timeout = if IS_STUCK.load(Relaxed) { Duration::ZERO } else { WRITE_TIMEOUT };
        enqueue(line.to_vec(), timeout);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A [`Log`] that escapes each line with the given function, because the log of a node quotes its
/// clients.
pub(crate) struct EscapedLog(pub(crate) fn(&str) -> String);

impl Write for EscapedLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        Log.write_all(self.0(&String::from_utf8_lossy(line)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits, with a timeout, until all queued lines are written. Called before the process exits.
pub(crate) fn finish() {
    // Unless the writer is stuck, each caller has waited for its line. Lines are written in order,
    // so the confirmation of an empty one covers all before it.
    if IS_STUCK.load(Relaxed) {
        enqueue(Vec::new(), FLUSH_TIMEOUT);
    }
}
