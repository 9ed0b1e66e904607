//! The threads on which the work pool runs jobs, and the clock by which it charges for them.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use super::cpu_timer::system_cpu_time;

/// Passes a function to an idle worker, which runs it.
pub type Worker = Arc<dyn Fn(Box<dyn FnOnce() + Send>) + Send + Sync>;

/// What the work pool needs from its host. The default uses the operating system.
#[derive(Debug, Clone, Copy)]
pub struct Cpu {
    /// Returns the CPU time that the current thread has used.
    pub thread_time: fn() -> Duration,
    /// Starts a worker, which ends when its last handle is dropped.
    pub start_worker: fn() -> io::Result<Worker>,
}

impl Default for Cpu {
    fn default() -> Self {
        Self { thread_time: system_cpu_time, start_worker: start_thread }
    }
}

/// A function for a thread, and a sender that the thread drops when the function has returned.
type Assignment = (Box<dyn FnOnce() + Send>, SyncSender<()>);

/// Starts a worker that is a thread of low priority.
fn start_thread() -> io::Result<Worker> {
    let (thread_tx, assignments) = sync_channel::<Assignment>(1);
    std::thread::Builder::new().name("oarlock-work".to_owned()).spawn(move || {
        lower_priority();
        for (work, _running_tx) in assignments {
            work();
        }
    })?;

    Ok(Arc::new(move |work| {
        let (running_tx, running_rx) = sync_channel(0);
        // Cannot fail or block: the channel of an idle thread is empty.
        let _ = thread_tx.send((work, running_tx));

        // This task blocks until the thread drops `running_tx`, which tells the runtime that work
        // is in progress. The paused clock of a test would otherwise jump to the next timeout.
        // `work` cannot run on tokio's blocking threads, which storage uses too: it needs a low
        // priority, and a process without privileges cannot raise a priority again.
        tokio::task::spawn_blocking(move || running_rx.recv());
    }))
}

/// Gives the current thread a third of the weight of the runtime's threads. With less, a Terraform
/// write would take minutes on a host that other processes keep busy.
fn lower_priority() {
    if let Err(error) = oarlock_platform::platform().add_thread_niceness(5) {
        tracing::debug!(%error, "failed to lower the priority of a work pool thread");
    }
}
