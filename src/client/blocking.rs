//! For programs without an async runtime: calls of the client wait in the thread that makes them.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use oarlock_client::{Client, ClientError, Options, blocking};
//!
//! fn main() -> Result<(), ClientError> {
//!     let client = Client::new(Options::default());
//!     let lock = client.lock("deploy/prod").wait(Duration::from_secs(300)).acquire_blocking()?;
//!     println!("deploying with token {}", lock.token());
//!     println!("held by {:?}", blocking::wait(client.inspect("deploy/prod", false))?.holders);
//!     lock.release()
//! }
//! ```
//!
//! Locks are renewed in a thread of this module, so work that blocks its own thread loses none. As with every
//! runtime of tokio, these functions panic in a thread that runs async tasks.

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::timeout;

use crate::error::ClientError;
use crate::guard;
use crate::lock::LockBuilder;

/// Longest time for which dropping a guard waits until the cluster confirms the release.
const DROP_DEADLINE: Duration = Duration::from_secs(5);

/// One for the process, because a lock may outlive the client that took it.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime =
        Builder::new_multi_thread().worker_threads(1).thread_name("oarlock").enable_all().build();
    runtime.expect("the system starts a thread")
});

/// Waits for a call of the client, or for any other future, such as that of
/// [`LockGuard::lost`](guard::LockGuard::lost).
pub fn wait<F: Future>(call: F) -> F::Output {
    RUNTIME.block_on(call)
}

impl LockBuilder {
    /// Does what [`LockBuilder::acquire`] does, for programs without an async runtime.
    pub fn acquire_blocking(self) -> Result<LockGuard, ClientError> {
        let lock = wait(self.acquire())?;
        Ok(LockGuard { lock: Some(lock) })
    }
}

/// Locks that are held in a program without an async runtime. Dropping the guard releases them, and waits for
/// that for up to 5 s.
#[must_use = "a lock is released when its guard is dropped"]
pub struct LockGuard {
    /// `None` once it is released.
    lock: Option<guard::LockGuard>,
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock.fmt(f)
    }
}

impl Deref for LockGuard {
    type Target = guard::LockGuard;

    fn deref(&self) -> &guard::LockGuard {
        self.lock.as_ref().expect("it is there until `release` or `drop` takes it")
    }
}

impl LockGuard {
    /// Releases the lock and waits until the cluster confirms it. Fails with `lease-gone` if the lock had ended
    /// before.
    pub fn release(mut self) -> Result<(), ClientError> {
        self.lock.take().map_or(Ok(()), |lock| wait(lock.release()))
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        // An async task must not block; there the lock is released in the background.
        if Handle::try_current().is_err() {
            // If this fails, the lock is free after its TTL.
            let _ = wait(async { timeout(DROP_DEADLINE, lock.release()).await });
        }
    }
}
