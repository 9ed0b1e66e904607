//! Stops the client threads of a test even if the test panics. Otherwise `thread::scope` would wait
//! for them forever.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a stop flag on drop.
pub(crate) struct StopGuard<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
