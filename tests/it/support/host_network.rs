//! Keeps tests that change the host's network interfaces apart from tests that use a browser.
//!
//! Whenever an interface appears or disappears, Chromium aborts all requests with
//! `ERR_NETWORK_CHANGED`, even those to loopback. Docker creates an interface for each container.

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

static INTERFACES: RwLock<()> = RwLock::new(());

/// Waits until no browser runs. The caller may change interfaces until it drops the guard.
pub(crate) fn allow_changes() -> RwLockWriteGuard<'static, ()> {
    INTERFACES.write().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps other tests from changing interfaces until the guard is dropped.
pub(crate) fn prevent_changes() -> RwLockReadGuard<'static, ()> {
    INTERFACES.read().unwrap_or_else(PoisonError::into_inner)
}
