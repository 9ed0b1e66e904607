//! Runs long reads in chunks.
//!
//! No log entry can be applied while the state machine is locked for a read, so a scan of many
//! locks or grants would stall all writes. These reads release the lock after each chunk.

use std::ops::ControlFlow;
use std::time::Duration;

use oarlock_core::machine::Machine;

use crate::replicator::Replicator;

/// Holders and waiters per chunk of a listing, which takes about 0.3 ms.
pub(crate) const CLIENTS_PER_CHUNK: usize = 512;
/// Ended grants per chunk of a history search.
pub(crate) const GRANTS_PER_CHUNK: usize = 4_096;
/// Locks per chunk of an overview.
pub(crate) const LOCKS_PER_CHUNK: usize = 4_096;
/// Delay between chunks. Without it, this task could lock the state machine again before the thread
/// that waits to apply an entry wakes up.
const CHUNK_DELAY: Duration = Duration::from_millis(1);

/// Calls `step` until it breaks with a result. Each call examines up to `chunk_size` items.
pub(crate) async fn read_in_chunks<S, T>(
    replicator: &dyn Replicator,
    mut search: S,
    chunk_size: usize,
    step: impl Fn(&Machine, &mut S, usize) -> ControlFlow<T> + Send,
) -> T {
    loop {
        if let ControlFlow::Break(result) =
            replicator.with_machine(|machine| step(machine, &mut search, chunk_size))
        {
            return result;
        }
        tokio::time::sleep(CHUNK_DELAY).await;
    }
}
