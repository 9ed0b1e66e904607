//! The thread of a node or of the client, which runs only while it has the turn.

use std::hint::black_box;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use oarlock_storage::blocking::work_in_place;
use tokio::runtime::{Builder, Handle, RngSeed, Runtime};

/// The instructions for one turn of a participant.
#[derive(Clone, Copy)]
pub(crate) struct Turn {
    pub(crate) is_counted: bool,
    /// Whether this is the last turn of a window, in which a node writes a checkpoint.
    pub(crate) ends_window: bool,
}

/// A node or the client.
pub(crate) trait Participant {
    /// Does the work that has background threads in production. Returns whether there was any.
    fn work_in_background(&self, turn: Turn) -> bool;

    /// Returns the completed pairs of the client. A node returns 1 if it is ready, and 0 otherwise.
    fn progress(&self) -> usize;
}

pub(crate) struct ParticipantThread {
    /// `None` once the thread has been told to stop.
    turns: Option<SyncSender<Turn>>,
    progress: Receiver<usize>,
    thread: Option<JoinHandle<()>>,
}

impl ParticipantThread {
    /// Runs `start` inside a new runtime on a new thread. Callgrind numbers the threads in the order
    /// of these calls.
    pub(crate) fn spawn<P: Participant>(start: impl FnOnce() -> P + Send + 'static) -> Self {
        let (turns, next_turns) = sync_channel::<Turn>(1);
        let (report_progress, progress) = sync_channel(1);
        let thread = thread::spawn(move || {
            work_in_place(Duration::ZERO);
            let runtime = paused_runtime();
            let participant = runtime.block_on(async { start() });
            for turn in next_turns {
                if turn.is_counted {
                    counted_turn(&runtime, &participant, turn);
                } else {
                    run_turn(&runtime, &participant, turn);
                }
                // Outside its runtime, a node would read the real clock, and never be ready.
                let progress = runtime.block_on(async { participant.progress() });
                report_progress.send(progress).expect("the main thread waits");
            }
        });
        Self { turns: Some(turns), progress, thread: Some(thread) }
    }

    /// Lets the participant run until it is idle, and returns its progress.
    pub(crate) fn take_turn(&self, turn: Turn) -> usize {
        let turns = self.turns.as_ref().expect("the thread is stopped only when it is dropped");
        turns.send(turn).expect("the participant runs");
        self.progress.recv().expect("the participant completes its turn")
    }
}

impl Drop for ParticipantThread {
    /// Waits for the thread, so that no node uses its data directory while that is deleted.
    fn drop(&mut self) {
        self.turns = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has already failed `take_turn`.
            let _ = thread.join();
        }
    }
}

fn paused_runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().start_paused(true).rng_seed(RngSeed::from_bytes(b"counts"));
    builder.build().expect("the runtime starts")
}

/// Callgrind counts only inside this function, which it finds by name.
#[inline(never)]
fn counted_turn(runtime: &Runtime, participant: &dyn Participant, turn: Turn) {
    run_turn(runtime, participant, turn);
    // Without a last statement, the compiler could replace the call above by a jump.
    black_box(());
}

#[inline(never)]
fn run_turn(runtime: &Runtime, participant: &dyn Participant, turn: Turn) {
    runtime.block_on(async {
        tokio::time::advance(Duration::from_millis(1)).await;
        run_tasks_until_idle().await;
        while participant.work_in_background(turn) {
            run_tasks_until_idle().await;
        }
    });
}

/// Runs the tasks until none is ready. A sleep would not do, because it advances a paused clock.
async fn run_tasks_until_idle() {
    let metrics = Handle::current().metrics();
    loop {
        let polls_before = metrics.worker_poll_count(0);
        // The first yield polls the sockets, and the second one runs the tasks that this has woken.
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
        if metrics.worker_poll_count(0) == polls_before {
            return;
        }
    }
}
