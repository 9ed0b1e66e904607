//! Runs and counts the background cleanups of dropped guards and cancelled acquires.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::client::Client;

/// Counts one background cleanup of the client, such as the release of a dropped lock guard, as in
/// progress until dropped. The count lets the client wait for all cleanups to finish.
pub(crate) struct CleanupGuard(Arc<watch::Sender<usize>>);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Client {
    /// Registers a cleanup that [`Client::given_back`] must wait for.
    pub(crate) fn begin_cleanup(&self) -> CleanupGuard {
        self.pending_cleanups.send_modify(|count| *count += 1);
        CleanupGuard(Arc::clone(&self.pending_cleanups))
    }

    /// Runs a cleanup in a background task. Without a runtime it is skipped: a waiter then expires
    /// with its grace period, and a lock with its TTL.
    pub(crate) fn spawn_cleanup(&self, cleanup: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return };

        // Register before the task starts, so that `given_back` cannot miss it.
        let cleanup_guard = self.begin_cleanup();
        runtime.spawn(async move {
            cleanup.await;
            drop(cleanup_guard);
        });
    }

    /// Waits for the background releases of all dropped guards and cancelled acquires, across all
    /// clones of this client.
    ///
    /// Call it with a timeout at the end of `main`, because runtime shutdown cancels those tasks.
    /// Other clients would then wait for the TTL of a lock, or for the grace period of a
    /// disconnected waiter: 3 s if the leader sees its connection close, and otherwise 20 s.
    ///
    /// ```no_run
    /// # async fn example(client: oarlock_client::Client) {
    /// let _in_time = tokio::time::timeout(std::time::Duration::from_secs(3), client.given_back()).await;
    /// # }
    /// ```
    pub async fn given_back(&self) {
        // The client has the sender, so the channel stays open.
        let mut pending_cleanups = self.pending_cleanups.subscribe();
        let _ = pending_cleanups.wait_for(|count| *count == 0).await;
    }
}
