//! Reads that look at many locks or grants. No log entry can be applied while the state is read, so these
//! reads take it a part at a time, and let entries pass in between.

use std::ops::ControlFlow;
use std::time::Duration;

use oarlock_core::machine::Machine;

use crate::replicator::Replicator;

/// Holders and waiters that a listing shows in one part: some 0.3 ms.
pub(crate) const CLIENTS_PER_CHUNK: usize = 512;
/// Ended grants that a search looks at in one part.
pub(crate) const GRANTS_PER_CHUNK: usize = 4_096;
/// Locks that an overview looks at in one part.
pub(crate) const LOCKS_PER_CHUNK: usize = 4_096;
/// Pause between two parts. Without one, this task could lock the state again before the thread wakes that
/// waits to apply an entry.
const CHUNK_DELAY: Duration = Duration::from_millis(1);

/// Calls `part` until the search has the answer. Each part looks at `at_once` clients or grants.
pub(crate) async fn read_in_chunks<S, T>(
    replicator: &impl Replicator,
    mut search: S,
    chunk_size: usize,
    step: impl Fn(&Machine, &mut S, usize) -> ControlFlow<T> + Send,
) -> T {
    loop {
        let read_chunk = |machine: &Machine| step(machine, &mut search, chunk_size);
        if let ControlFlow::Break(result) = replicator.with_machine(read_chunk) {
            return result;
        }
        tokio::time::sleep(CHUNK_DELAY).await;
    }
}
