//! The runtime. It stands here and not in the program, whose own code a first build does not optimize.

use std::io;

use futures_util::future::LocalBoxFuture;
use tokio::runtime::Builder;

/// Runs the work on this number of threads; 0 means one per core. With one thread, tasks, timers and sockets stay on
/// the calling thread, which saves wake-ups.
pub fn block_on(worker_threads: usize, work: LocalBoxFuture<'_, ()>) -> io::Result<()> {
    let mut builder = match worker_threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    if worker_threads > 1 {
        builder.worker_threads(worker_threads);
    }
    let runtime = builder.enable_all().build()?;
    runtime.block_on(work);
    // Reads of standard input cannot be interrupted; nothing else is left.
    runtime.shutdown_background();
    Ok(())
}
