//! Lines on standard error: what a node logs, and what a command says beside its result.
//!
//! A thread of its own writes them. Where nothing takes them, because a log collector hangs or a disk is full, lines are
//! lost, and no node and no renewal waits.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

/// Lines that wait to be written. Further ones are lost.
const WAITING_MAX: usize = 1024;
/// How long a line may hold up the thread that has it. A line is usually written by then, so that none is lost when the
/// process ends.
const PATIENCE: Duration = Duration::from_millis(50);
/// How long the end of a command waits for a reader that stands still.
const LAST_PATIENCE: Duration = Duration::from_secs(5);

struct LogLine {
    text: Vec<u8>,
    written: SyncSender<()>,
}

static LINES: OnceLock<SyncSender<LogLine>> = OnceLock::new();
/// Whether the last line was not taken in time.
static IS_STUCK: AtomicBool = AtomicBool::new(false);

fn start() -> SyncSender<LogLine> {
    let (lines, waiting) = sync_channel(WAITING_MAX);
    // Without the thread no line is ever taken.
    let _ = thread::Builder::new().name("stderr".into()).spawn(move || write(&waiting));
    lines
}

fn write(waiting: &Receiver<LogLine>) {
    for LogLine { text, written } in waiting {
        let _ = io::stderr().write_all(&text);
        IS_STUCK.store(false, Relaxed);
        let _ = written.try_send(());
    }
}

/// Passes a line on, and returns once it is written or the time is over.
fn pass(text: Vec<u8>, patience: Duration) {
    let (written, done) = sync_channel(1);
    let is_taken = LINES.get_or_init(start).try_send(LogLine { text, written }).is_ok();
    if is_taken && !patience.is_zero() && done.recv_timeout(patience).is_err() {
        IS_STUCK.store(true, Relaxed);
    }
}

/// Standard error as the log of a node.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let patience = if IS_STUCK.load(Relaxed) { Duration::ZERO } else { PATIENCE };
        pass(line.to_vec(), patience);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits at the end of a command until its lines are written.
pub(crate) fn finish() {
    if IS_STUCK.load(Relaxed) {
        pass(Vec::new(), LAST_PATIENCE);
    }
}
