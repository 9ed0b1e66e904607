//! Completes a gRPC unlock whose client has cancelled it.
//!
//! A Tracker lock never expires, and a client that unlocks as it exits may not wait for the
//! response. Over HTTP/1.1, the request continues after a disconnect. Over HTTP/2, hyper drops its
//! future.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Maximum number of cancelled requests that a node still works on. They count towards no limit of
/// their connection, so any further one is dropped.
const CANCELLED_MAX: usize = 1_024;

/// The capacity for requests that continue after their cancellation.
pub(super) struct CancelledRequests(Arc<Semaphore>);

impl CancelledRequests {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(CANCELLED_MAX)))
    }

    /// Awaits a request, and moves it to a task if this future is dropped first.
    pub(super) async fn complete<T: Send + 'static>(&self, request: BoxFuture<'static, T>) -> T {
        let mut guard = RequestGuard { request, is_complete: false, capacity: &self.0 };
        let result = guard.request.as_mut().await;
        guard.is_complete = true;
        result
    }
}

struct RequestGuard<'a, T: Send + 'static> {
    request: BoxFuture<'static, T>,
    is_complete: bool,
    capacity: &'a Arc<Semaphore>,
}

impl<T: Send + 'static> Drop for RequestGuard<'_, T> {
    fn drop(&mut self) {
        // A future that has panicked must not be polled again.
        if self.is_complete || std::thread::panicking() {
            return;
        }
        let Ok(permit) = Arc::clone(self.capacity).try_acquire_owned() else { return };
        let Ok(runtime) = Handle::try_current() else { return };

        let request = std::mem::replace(&mut self.request, std::future::pending().boxed());
        runtime.spawn(async move {
            request.await;
            drop(permit);
        });
    }
}
